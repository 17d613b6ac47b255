package modelcmd

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/local"
)

func newModelLink() *cobra.Command {
	var (
		c               connect.Flags
		from, namespace string
	)
	cmd := &cobra.Command{
		Use: "link NAME", Short: "Make a model follow the aliases of a registered model in MLflow",
		Long: `Links a model to a registered model in the MLflow workspace of its namespace. Neither has to
exist yet. From then on, an alias that moves in MLflow imports that version, checks it and rolls
it out. Refusals, rollbacks and moves made in rxvision are written back.

The command waits for the first comparison and shows its result. Run it again to see the link's
current state. It requires model:push and model:alias on the model, and submit-job in the namespace.`,
		Example: `  rxvision model link fashion
  rxvision model link fashion --from "Fashion CNN" --namespace vision`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := c.Client()
			if err != nil {
				return err
			}
			l, err := api.LinkModel(cmd.Context(), args[0], c.ModelNamespace(cmd.Context(), namespace, args[0]), from)
			if err == nil && !l.Synced && !c.JSON {
				fmt.Fprintln(cmd.ErrOrStderr(), "importing the versions that have aliases in MLflow")
			}
			for err == nil && !l.Synced && l.Problem == "" {
				if err = local.Pause(cmd.Context()); err == nil {
					l, err = api.ModelLink(cmd.Context(), args[0])
				}
			}
			if err != nil {
				return err
			}
			if c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), l)
			}
			return printLink(cmd.OutOrStdout(), l)
		},
	}
	c.Add(cmd)
	cmd.Flags().StringVar(&from, "from", "", "name of the registered model in MLflow (default: NAME)")
	cmd.Flags().StringVar(&namespace, "namespace", "",
		`namespace that owns the model (default: $NOMAD_NAMESPACE, then your team, then "default")`)
	return cmd
}

func newModelUnlink() *cobra.Command {
	var c connect.Flags
	cmd := &cobra.Command{
		Use: "unlink NAME", Short: "Stop following MLflow; versions and aliases stay", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := c.Client()
			if err != nil {
				return err
			}
			return api.UnlinkModel(cmd.Context(), args[0])
		},
	}
	c.Add(cmd)
	return cmd
}

func orDash(text string) string {
	if text == "" || text == "0" {
		return "-"
	}
	return show.Printable(text)
}

func printLink(w io.Writer, l *cluster.ModelLink) error {
	fmt.Fprintf(w, "model %s is linked to %q in MLflow, in namespace %s\n", l.Model, l.Name, l.Namespace)
	if l.Problem != "" {
		fmt.Fprintf(w, "waiting: %s\n", show.Printable(l.Problem))
	}
	if len(l.Aliases) == 0 {
		return nil
	}
	var rows [][]string
	for _, name := range slices.Sorted(maps.Keys(l.Aliases)) {
		a := l.Aliases[name]
		rows = append(rows, []string{
			show.Printable(name), orDash(strconv.FormatUint(a.Version, 10)), orDash(a.MLflow.Version), orDash(a.Problem),
		})
	}
	return show.Table(w, "ALIAS|VERSION|IN MLFLOW|LAST PROBLEM", rows)
}

// printImports prints where the versions that were imported from MLflow came from.
func printImports(w io.Writer, versions []*cluster.ModelVersion) error {
	var rows [][]string
	for _, v := range versions {
		for _, i := range v.MLflow {
			rows = append(rows, []string{
				strconv.FormatUint(v.Version, 10), show.Printable(i.Name + ":" + i.From.Version), orDash(i.RunID), orDash(i.JobID),
				orDash(show.ShortID(i.AllocID)), orDash(i.CheckpointID),
			})
		}
	}
	if rows == nil {
		return nil
	}
	fmt.Fprintln(w)
	return show.Table(w, "VERSION|IN MLFLOW|RUN|JOB|ALLOCATION|CHECKPOINT", rows)
}
