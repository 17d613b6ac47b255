package connect

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
)

// completionTimeout limits how long the shell waits for names.
const completionTimeout = 2 * time.Second

// ApplyConventions adds the shared behavior to cmd and its subcommands. TestConventions checks the rest.
func ApplyConventions(cmd *cobra.Command) {
	for _, sub := range cmd.Commands() {
		ApplyConventions(sub)
	}
	address := cmd.Flags().Lookup("address")
	if address == nil || address.Hidden {
		return
	}
	// Each kind of peer has its own variable, so that one setting cannot send a token to the wrong one.
	_ = cmd.Flags().SetAnnotation("address", cli.NotFromEnv, []string{}) // cannot fail: the flag exists
	if cmd.ValidArgsFunction == nil {
		cmd.ValidArgsFunction = completeArgument
	}

	if cmd.RunE == nil {
		return
	}
	original := cmd.RunE
	run := func(cmd *cobra.Command, args []string) error { return explainUnknownToken(original(cmd, args)) }
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if asJSON, _ := cmd.Flags().GetBool("json"); !asJSON || cmd.Name() == "logs" { // no lines is a valid stream
			return run(cmd, args)
		}
		out := &watchedWriter{Writer: cmd.OutOrStdout()}
		cmd.SetOut(out)
		if err := run(cmd, args); err != nil || out.written {
			return err
		}
		return cli.PrintJSON(out, struct{}{})
	}
}

// explainUnknownToken adds the next step to an error about an unknown token. The API keeps Nomad's words for it.
func explainUnknownToken(err error) error {
	if err == nil || !strings.HasSuffix(err.Error(), "ACL token not found") {
		return err
	}
	if os.Getenv("NOMAD_TOKEN") != "" {
		return fmt.Errorf("%w: it is wrong, expired or revoked; check NOMAD_TOKEN, which overrides `rxvision login`", err)
	}
	return fmt.Errorf("%w: it is wrong, expired or revoked; ask an operator for a new one, and run `rxvision login`", err)
}

// watchedWriter notes whether anything was written.
type watchedWriter struct {
	io.Writer
	written bool
}

func (w *watchedWriter) Write(p []byte) (int, error) {
	w.written = true
	return w.Writer.Write(p)
}

// completeArgument completes the names of jobs, models, aliases and nodes. It takes the kind of each argument from the
// command's usage line.
func completeArgument(cmd *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
	words := strings.Fields(cmd.Use)[1:]
	if len(args) >= len(words) {
		return nil, cobra.ShellCompDirectiveDefault
	}
	kind := strings.Trim(words[len(args)], "[]")
	if kind == "NAME" && cmd.Parent().Name() == "model" {
		kind = "MODEL"
	}
	if !slices.Contains([]string{"JOB", "MODEL", "ALIAS", "NODE"}, kind) {
		return nil, cobra.ShellCompDirectiveDefault
	}

	flag := func(name string) string {
		value, _ := cmd.Flags().GetString(name) // "" if the command lacks it
		return value
	}
	var c Flags
	if cmd.Flags().Lookup("gateway") == nil { // otherwise --address is not a server's
		c = Flags{Address: flag("address"), CA: flag("ca-cert")}
	}
	var names []string
	if api, err := c.ClientIn(flag("namespace")); err == nil {
		ctx, cancel := context.WithTimeout(cmp.Or(cmd.Context(), context.Background()), completionTimeout)
		defer cancel()
		names = listNames(ctx, api, kind, args, prefix)
	}
	// Other users choose the names, and completion scripts expand what they are given. Offer only plain ones.
	return slices.DeleteFunc(names, func(name string) bool {
		return !strings.HasPrefix(name, prefix) || !show.IsPlain(name)
	}), cobra.ShellCompDirectiveNoFileComp
}

// listNames returns the names of one kind. A completion cannot report errors, so it returns none after one.
func listNames(ctx context.Context, api *client.Client, kind string, args []string, prefix string) (names []string) {
	switch kind {
	case "JOB":
		jobs, _ := api.Jobs(ctx, prefix)
		for _, j := range jobs {
			names = append(names, j.ID)
		}
	case "NODE":
		nodes, _ := api.Nodes(ctx)
		for _, n := range nodes {
			names = append(names, n.Name)
		}
	default:
		models, _ := api.Models(ctx)
		for _, m := range models {
			if kind == "MODEL" {
				names = append(names, m.Name)
			} else if len(args) > 0 && m.Name == args[0] {
				names = slices.Sorted(maps.Keys(m.Aliases))
			}
		}
	}
	return names
}
