package modelcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/explain"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/local"
)

const (
	forceHelp  = "move the alias even if the version's inputs or outputs would break its clients"
	followHelp = `The command follows the rollout, and exits with 1 unless it succeeds. If a deployment fails in the
model's namespace, the alias moves back. A job in another namespace only keeps its old version.`
)

func parseVersion(text string) (uint64, error) {
	v, err := strconv.ParseUint(text, 10, 64)
	if err != nil || v == 0 {
		return 0, fmt.Errorf("version %q: want a positive integer", text)
	}
	return v, nil
}

func newModelPromote() *cobra.Command {
	return newAliasMove(&cobra.Command{
		Use:   "promote NAME ALIAS [VERSION]",
		Short: "Move an alias to a version and follow its rollout",
		Long: `Moves an alias to a version, by default the newest. Every job that serves NAME@ALIAS rolls it out.

` + followHelp,
		Example: "  rxvision model promote fashion champion 7",
		Args:    cobra.RangeArgs(2, 3),
	}, func(m *cluster.Model, args []string, req *apitype.AliasRequest) (err error) {
		req.Version = m.LatestVersion
		if len(args) == 3 {
			req.Version, err = parseVersion(args[2])
		}
		return err
	})
}

func newModelRollback() *cobra.Command {
	return newAliasMove(&cobra.Command{
		Use:   "rollback NAME ALIAS",
		Short: "Move an alias back to its previous version and follow the rollout",
		Long: `Moves an alias back to the version that it had before the current one was promoted. Repeat the
command to go further back.

` + followHelp,
		Example: "  rxvision model rollback fashion champion",
		Args:    cobra.ExactArgs(2),
	}, func(m *cluster.Model, args []string, req *apitype.AliasRequest) error {
		req.Rollback = true
		req.Expect = new(m.Aliases[args[1]]) // two people who react to one bad version go back only once
		return nil
	})
}

// newAliasMove completes a command that moves the alias in its first two arguments, as prepare decides.
func newAliasMove(
	cmd *cobra.Command, prepare func(*cluster.Model, []string, *apitype.AliasRequest) error,
) *cobra.Command {
	var (
		c      connect.Flags
		req    apitype.AliasRequest
		detach bool
	)
	cmd.RunE = c.OnModel(func(cmd *cobra.Command, args []string, api *client.Client, m *apitype.ModelInfo) error {
		if err := prepare(&m.Model, args, &req); err != nil {
			return err
		}
		res, err := moveAlias(cmd.Context(), api, cmd.ErrOrStderr(), m.Name, args[1], req)
		if err != nil {
			return err
		}
		w := &moveWatcher{api: api, model: m.Name, alias: args[1], index: res.Move, out: c.Progress(cmd)}
		move, _, err := w.read(cmd.Context())
		if !res.Changed && (move == nil || move.Status != cluster.MoveRunning) {
			return c.Print(cmd, move, "%s@%s is at version %d", m.Name, w.alias, res.Aliases[w.alias])
		}
		if err != nil {
			return err
		}
		fmt.Fprintf(w.out, "%s@%s: version %s -> %d\n", m.Name, w.alias, show.Version(move.From), move.To)
		if detach {
			return c.Print(cmd, move, "the rollout is %s", move.Status)
		}
		move, err = w.follow(cmd.Context())
		if move != nil && (err == nil || c.JSON) {
			err = errors.Join(err, c.Print(cmd, move, "%s@%s is at version %d", m.Name, w.alias, move.To))
		}
		return err
	})
	c.Add(cmd)
	addForce(cmd, &req.Force)
	cmd.Flags().BoolVar(&detach, "detach", false, "return as soon as the alias has moved")
	return cmd
}

func addForce(cmd *cobra.Command, force *bool) {
	cmd.Flags().BoolVar(force, "force", false, forceHelp)
	_ = cmd.Flags().SetAnnotation("force", cli.NotFromEnv, []string{}) // cannot fail: the flag exists
}

// moveWatcher follows one move of an alias.
type moveWatcher struct {
	api          *client.Client
	model, alias string
	index        uint64
	out          io.Writer
}

// read returns the move, and the one that followed it, if any.
func (w *moveWatcher) read(ctx context.Context) (move, next *cluster.AliasMove, err error) {
	moves, err := w.api.ModelHistory(ctx, w.model)
	if err != nil {
		return nil, nil, fmt.Errorf("the alias has moved, but its rollout cannot be followed: %w", err)
	}
	for _, m := range moves {
		if m.Alias == w.alias && m.Index == w.index {
			return m, next, nil
		}
		if m.Alias == w.alias {
			next = m
		}
	}
	return nil, nil, errors.New("the alias has moved, but the history lacks the move: upgrade all servers to follow it")
}

// follow prints the progress of each job until the move has a result. The error describes any result but success.
func (w *moveWatcher) follow(ctx context.Context) (*cluster.AliasMove, error) {
	last := map[int]string{}
	var failures *explain.FailureLog
	for {
		move, next, err := w.read(ctx)
		if err != nil {
			return nil, err
		}
		if failures == nil {
			failures = rolloutLog(ctx, w.api, w.out, w.model, move.To)
		}
		for i, r := range move.Rollouts {
			api := w.api.InNamespace(r.Namespace)
			line := rolloutText(r)
			if r.JobID != "" && r.Status == cluster.MoveRunning {
				if d, err := api.JobDeployment(ctx, r.JobID); err == nil && d != nil && d.JobVersion >= r.JobVersion {
					line += ": " + cli.Escape(d.StatusDescription)
				}
			}
			if line != last[i] {
				last[i] = line
				fmt.Fprintln(w.out, line)
			}
			if r.JobID != "" && (r.Status == cluster.MoveRunning || r.Status == cluster.MoveFailed) {
				allocs, _ := api.JobAllocations(ctx, r.JobID) // optional: the history decides the result
				allocs = explain.SinceVersion(allocs, r.JobVersion)
				failures.Report(ctx, api, allocs)
				if len(allocs) == 0 {
					failures.ReportWaiting(ctx, api, r.Namespace, r.JobID)
				}
			}
		}

		switch {
		case move.Status == cluster.MoveSuccessful:
			return move, nil
		case move.Status == cluster.MoveRolledBack:
			return move, fmt.Errorf("the rollout of version %d failed, and the alias is back at version %d",
				move.To, move.Fallback)
		case move.Status == cluster.MoveSuperseded && next != nil:
			return move, fmt.Errorf("the rollout of version %d was superseded: %s moved the alias to version %s",
				move.To, cli.Escape(cmp.Or(next.By, "a rollback")), show.Version(next.To))
		case move.Status != cluster.MoveRunning:
			return move, fmt.Errorf("the rollout of version %d ended as %q; the alias was not moved back", move.To, move.Status)
		}
		if err := local.Pause(ctx); err != nil {
			return nil, fmt.Errorf("the rollout continues; see `rxvision model history %s`: %w", w.model, err)
		}
	}
}

// rolloutLog returns the log for the rollout of a version. A server of its own can take minutes to start.
func rolloutLog(ctx context.Context, api *client.Client, out io.Writer, model string, v uint64) *explain.FailureLog {
	log := explain.NewFailureLog(out)
	version, _ := api.ModelVersion(ctx, model, v) // optional
	log.ShowsStarts = version.Program() != nil
	return log
}

// rolloutText describes the part that one job has in a move.
func rolloutText(r *cluster.AliasRollout) string {
	text := "a job that you may not read"
	if r.JobID != "" {
		text = "job " + r.JobID + " in " + r.Namespace
	}
	text += ": " + r.Status
	if r.Status == cluster.MoveFailed {
		text += fmt.Sprintf(", keeps version %d", r.From)
	}
	if r.Description != "" {
		text += ": " + r.Description
	}
	return cli.Escape(text)
}

func newModelHistory() *cobra.Command {
	var c connect.Flags
	cmd := &cobra.Command{
		Use:   "history NAME [ALIAS]",
		Short: "Show who moved a model's aliases, when, and with what result",
		Args:  cobra.RangeArgs(1, 2),
		RunE: c.OnModel(func(cmd *cobra.Command, args []string, api *client.Client, m *apitype.ModelInfo) error {
			moves, err := api.ModelHistory(cmd.Context(), m.Name)
			if err != nil {
				return err
			}
			moves = slices.DeleteFunc(moves, func(m *cluster.AliasMove) bool { return len(args) == 2 && m.Alias != args[1] })
			if c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), moves)
			}
			var rows [][]string
			for _, move := range moves {
				kind := move.Kind
				if move.Forced {
					kind += " (forced)"
				}
				result := move.Status
				for _, r := range move.Rollouts {
					if r.Status == cluster.MoveFailed {
						result += "; " + rolloutText(r)
					}
				}
				rows = append(rows, []string{
					show.Time(move.Time), move.Alias, kind, show.Version(move.From), show.Version(move.To), show.Dash(move.By), result,
				})
			}
			return show.Table(cmd.OutOrStdout(), "TIME (UTC)|ALIAS|ACTION|FROM|TO|BY|RESULT", rows)
		}),
	}
	c.Add(cmd)
	return cmd
}

func newModelDelete() *cobra.Command {
	var (
		c   connect.Flags
		all bool
	)
	cmd := &cobra.Command{
		Use:   "delete NAME [VERSION]",
		Short: "Delete a version or a model that nothing uses",
		Long: `Deletes a version. With --all, it deletes the model with its versions, aliases and history.

A version is in use while an alias points at it, an ensemble has it as a step, or a job serves it
or could revert to it automatically. The files stay until no backup or archive needs them.`,
		Example: "  rxvision model delete fashion 3\n  rxvision model delete fashion --all",
		Args:    cobra.RangeArgs(1, 2),
		RunE: c.OnModel(func(cmd *cobra.Command, args []string, api *client.Client, m *apitype.ModelInfo) error {
			if all == (len(args) == 2) {
				return errors.New("give either a VERSION, or --all to delete the whole model")
			}
			var (
				version uint64
				err     error
			)
			if !all {
				if version, err = parseVersion(args[1]); err != nil {
					return err
				}
			}
			if err := api.DeleteModel(cmd.Context(), m.Name, version); err != nil {
				return err
			}
			return c.Print(cmd, nil, "deleted %s", strings.Join(args, ":"))
		}),
	}
	c.Add(cmd)
	cmd.Flags().BoolVar(&all, "all", false, "delete the whole model")
	_ = cmd.Flags().SetAnnotation("all", cli.NotFromEnv, []string{}) // cannot fail: the flag exists
	return cmd
}

func newModelRetain() *cobra.Command {
	var (
		c         connect.Flags
		retention cluster.ModelRetention
	)
	cmd := &cobra.Command{
		Use:   "retain NAME",
		Short: "Set which old versions of a model are kept",
		Long: `Deletes the versions that neither flag keeps, now and then once an hour. It always keeps the newest
version, those in use, and those that "rxvision model rollback" would return to.

By default a model keeps all versions. To return to that, use --versions 0.`,
		Example: "  rxvision model retain fashion --versions 10 --age 720h",
		Args:    cobra.ExactArgs(1),
		RunE: c.OnModel(func(cmd *cobra.Command, _ []string, api *client.Client, before *apitype.ModelInfo) error {
			if !cmd.Flags().Changed("versions") && !cmd.Flags().Changed("age") {
				return errors.New("set --versions, --age or both")
			}
			if err := api.SetModelRetention(cmd.Context(), before.Name, retention); err != nil {
				return err
			}
			m, err := api.Model(cmd.Context(), before.Name)
			if err != nil {
				return err
			}
			return c.Print(cmd, m, "model %s keeps %s; versions before: %d, now: %d",
				m.Name, retentionText(m.Retention), len(before.Versions), len(m.Versions))
		}),
	}
	c.Add(cmd)
	cmd.Flags().IntVar(&retention.Versions, "versions", 0, "number of the newest versions to keep")
	cmd.Flags().DurationVar(&retention.Age, "age", 0, "age up to which versions are kept")
	return cmd
}

func retentionText(r *cluster.ModelRetention) string {
	switch {
	case r == nil:
		return "all versions"
	case r.Age == 0:
		return fmt.Sprintf("the newest %d", r.Versions)
	}
	return fmt.Sprintf("the newest %d, and all younger than %s", r.Versions, r.Age)
}

// moveAlias moves an alias, and waits for the evaluations that it requires. It prints the warnings.
func moveAlias(
	ctx context.Context, api *client.Client, out io.Writer, name, alias string, req apitype.AliasRequest,
) (*apitype.AliasResponse, error) {
	res, err := api.MoveAliasWhenEvaluated(ctx, name, alias, req, func(reason string) {
		fmt.Fprintln(out, show.Printable(reason))
	})
	if err != nil {
		return nil, err
	}
	for _, warning := range res.Warnings {
		fmt.Fprintln(out, "warning:", show.Printable(warning))
	}
	return res, nil
}
