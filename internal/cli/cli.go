// Package cli implements the command-line conventions that rxvision and rxlab share: flags and their environment
// variables, signals, exit codes, logging and terminal output.
package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
)

// Exit codes common to all commands.
const (
	ExitOK    = 0
	ExitError = 1 // the command failed; the reason is on stderr
)

// ExitCode is an error that has already been reported and only sets the exit code.
type ExitCode int

func (e ExitCode) Error() string { return fmt.Sprintf("exit code %d", int(e)) }

// StopSignal is the error that context.Cause returns after a signal has canceled the context.
type StopSignal struct{ os.Signal }

func (s StopSignal) Error() string { return s.String() + " received" }

// Is matches context.Canceled, because stopping on a signal is not a failure.
func (s StopSignal) Is(target error) bool { return target == context.Canceled }

// notifyContext returns a context that is canceled when any of the signals arrives. The cancellation cause is a
// StopSignal.
func notifyContext(signals ...os.Signal) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(context.Background())
	caught := make(chan os.Signal, 1)
	signal.Notify(caught, signals...)
	go func() {
		select {
		case s := <-caught:
			cancel(StopSignal{s})
		case <-ctx.Done():
		}
	}()
	return ctx, func() {
		signal.Stop(caught)
		cancel(nil)
	}
}

// Main runs the process's command line and returns the exit code. SIGINT and SIGTERM cancel the command's context.
// The reloadable argument lists the subcommands that handle SIGHUP themselves. In all others, SIGHUP also cancels the
// context.
func Main(newRoot func() *cobra.Command, reloadable ...string) int {
	signals := []os.Signal{os.Interrupt, syscall.SIGTERM}
	line := strings.Join(os.Args[1:], " ") + " "
	reloads := slices.ContainsFunc(reloadable, func(command string) bool { return strings.HasPrefix(line, command+" ") })
	if !signal.Ignored(syscall.SIGHUP) && !reloads { // under nohup, SIGHUP must stay ignored
		signals = append(signals, syscall.SIGHUP) // sent when the terminal is closed
	}
	ctx, stop := notifyContext(signals...)
	defer stop()
	return Run(ctx, newRoot, os.Args[1:], output(os.Stdout), output(os.Stderr))
}

// Run executes one command line and returns the exit code. It calls newRoot a second time if a flag is invalid.
func Run(ctx context.Context, newRoot func() *cobra.Command, args []string, out, errOut io.Writer) int {
	root := newRoot()
	root.SilenceUsage = true
	root.SilenceErrors = true
	explainArgs(root)
	wrapped := fmt.Sprintf(".FlagUsagesWrapped %d", Columns(os.Stdout))
	usage := strings.ReplaceAll(root.UsageTemplate(), "Flags:\n{{.LocalFlags.FlagUsages", "{{flagsByTopic .LocalFlags")
	root.SetUsageTemplate(strings.ReplaceAll(usage, ".FlagUsages", wrapped))
	args = doubleDashes(root, args)
	root.SetArgs(args)
	root.SetOut(out)
	root.SetErr(errOut)
	root.SetFlagErrorFunc(func(_ *cobra.Command, err error) error { return flagErrors(newRoot(), args, err) })
	err := root.ExecuteContext(ctx)
	var code ExitCode
	switch {
	case err == nil:
		return ExitOK
	case errors.As(err, &code):
		return int(code)
	}
	if cause := context.Cause(ctx); cause != nil && errors.Is(err, context.Canceled) {
		err = cause // prefer the cause, which names the signal
	}
	text := strings.TrimRight(err.Error(), "\n")
	if problem, names, ok := strings.Cut(text, "\n\nDid you mean this?\n"); ok { // cobra's suggestions
		text = problem + ": did you mean " + strings.Join(strings.Fields(names), " or ") + "?"
	}
	fmt.Fprintf(errOut, "%s: %s\n", root.Name(), text)
	return ExitError
}

// explainArgs adds the usage line to argument errors. It also makes command groups reject unknown subcommands; by
// default cobra prints the help and succeeds.
func explainArgs(cmd *cobra.Command) {
	for _, c := range cmd.Commands() {
		explainArgs(c)
		if check := c.Args; check != nil {
			c.Args = func(cmd *cobra.Command, args []string) error {
				if err := check(cmd, args); err != nil {
					return fmt.Errorf("%w; usage: %s", err, cmd.UseLine())
				}
				return nil
			}
		}
		if c.HasSubCommands() && !c.Runnable() {
			c.DisableFlagsInUseLine = true
			c.RunE = func(cmd *cobra.Command, args []string) error {
				if len(args) == 0 {
					return cmd.Help()
				}
				var names []string
				for _, sub := range cmd.Commands() {
					names = append(names, sub.Name())
				}
				return fmt.Errorf("unknown command %q for %q: use one of %s",
					args[0], cmd.CommandPath(), strings.Join(names, ", "))
			}
		}
	}
}
