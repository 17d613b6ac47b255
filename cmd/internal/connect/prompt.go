package connect

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"
	"golang.org/x/term"
)

// AskSecret reads a line from the terminal without showing it.
func AskSecret(cmd *cobra.Command, what string) ([]byte, error) {
	fmt.Fprintf(cmd.ErrOrStderr(), "%s: ", what)
	defer fmt.Fprintln(cmd.ErrOrStderr())
	return Prompt(cmd.Context(), func() ([]byte, error) { return term.ReadPassword(int(os.Stdin.Fd())) })
}

// IsInteractive reports whether a command's input is a terminal.
func IsInteractive(cmd *cobra.Command) bool {
	return cmd.InOrStdin() == io.Reader(os.Stdin) && term.IsTerminal(int(os.Stdin.Fd()))
}

// Prompt reads from the terminal until ctx ends, as it does with Ctrl-C.
func Prompt(ctx context.Context, read func() ([]byte, error)) ([]byte, error) {
	state, err := term.GetState(int(os.Stdin.Fd()))
	if err != nil {
		return nil, err
	}
	var text []byte
	done := make(chan error, 1)
	go func() {
		var err error
		text, err = read()
		done <- err
	}()
	select {
	case err := <-done:
		return text, err
	case <-ctx.Done():
		return nil, errors.Join(ctx.Err(), term.Restore(int(os.Stdin.Fd()), state))
	}
}
