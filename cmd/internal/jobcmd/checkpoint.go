package jobcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/jobfiles"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
)

// NewCheckpoint returns the command `rxvision checkpoint`.
func NewCheckpoint() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "checkpoint",
		Short: "List, download and delete the checkpoints of jobs",
		Long:  `A group with rx_checkpoint = "true" stores states of the directory RX_CHECKPOINT_DIR.`,
	}
	cmd.AddCommand(newCheckpointList(), newCheckpointGet(), newCheckpointDelete())
	return cmd
}

// checkpointFlags are the flags of all checkpoint commands.
type checkpointFlags struct {
	connect.Flags
	namespace string
}

func (f *checkpointFlags) add(cmd *cobra.Command) {
	f.Flags.Add(cmd)
	connect.AddNamespace(cmd, &f.namespace)
}

// find returns the checkpoints that the arguments [JOB [PATH or ID]] select, oldest first.
func (f *checkpointFlags) find(ctx context.Context, args []string) (*client.Client, []apitype.Checkpoint, error) {
	c, err := f.Client()
	if err != nil {
		return nil, nil, err
	}
	args = append(slices.Clone(args), "", "")
	job, name := args[0], args[1]
	f.namespace = cmp.Or(f.Namespace(f.namespace), cluster.DefaultNamespace)
	list, err := c.Checkpoints(ctx, f.namespace, job)
	list = slices.DeleteFunc(list, func(c apitype.Checkpoint) bool { return name != "" && name != c.Name && name != c.ID })
	return c, list, err
}

// findSome is like find, but fails if nothing matches.
func (f *checkpointFlags) findSome(ctx context.Context, args []string) (*client.Client, []apitype.Checkpoint, error) {
	if args[0] == "" || args[len(args)-1] == "" {
		return nil, nil, errors.New("an argument is empty: name a job, and optionally a checkpoint")
	}
	c, list, err := f.find(ctx, args)
	if err == nil && len(list) == 0 {
		err = fmt.Errorf("no checkpoint matches %q in namespace %q: see `rxvision checkpoint list`", args, f.namespace)
	}
	return c, list, err
}

func newCheckpointList() *cobra.Command {
	var flags checkpointFlags
	cmd := &cobra.Command{
		Use:   "list [JOB]",
		Short: "List the stored checkpoints, oldest first",
		Long: `Each checkpoint is a state of the whole directory. PATH is its RX_CHECKPOINT_PATH, and HOLDS has the
newest names in it. UPLOADED is the data that earlier checkpoints did not have. No run resumes from a state of the
kind "failed". A kind with "+restart" marks the last state of an earlier attempt.`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			_, list, err := flags.find(cmd.Context(), args)
			if err != nil {
				return err
			}
			if flags.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), list)
			}
			w := tabwriter.NewWriter(cmd.OutOrStdout(), 0, 0, 2, ' ', 0)
			fmt.Fprintln(w, "ID\tJOB\tGROUP\tKIND\tPATH\tSTEP\tSIZE\tUPLOADED\tSTORED (UTC)\tHOLDS")
			for _, c := range list {
				size, uploaded := c.Size()
				kind := cmp.Or(c.Kind, "entry")
				if c.Worked > 0 && c.Kind != cluster.KindFinal {
					kind += "+restart"
				}
				fmt.Fprintf(w, "%s\t%s\t%s[%d]\t%s\t%s\t%d\t%.1f MiB\t%.1f MiB\t%s\t%s\n",
					c.ID, cluster.Printable(c.JobID), cluster.Printable(c.Group), c.Index, kind,
					cmp.Or(c.Name, "-"), c.Step, float64(size)/(1<<20), float64(uploaded)/(1<<20),
					show.Time(int64(c.Stored)), holdings(&c.StoredCheckpoint))
			}
			return w.Flush()
		},
	}
	flags.add(cmd)
	return cmd
}

// holdings returns the newest names at the top of a checkpoint.
func holdings(c *cluster.StoredCheckpoint) string {
	if c.Kind == cluster.KindEntry {
		return c.Name
	}
	var names []string
	more := false
	for _, p := range c.Parts {
		more = more || p.Tree.Omitted > 0
		for _, name := range p.Tree.Entries {
			if !slices.Contains(names, name) {
				names = append(names, name)
			}
		}
	}
	if more || len(names) > cluster.MaxCheckpointEntries {
		names = append(names[:min(len(names), cluster.MaxCheckpointEntries)], "...")
	}
	return strings.Join(names, " ")
}

func newCheckpointGet() *cobra.Command {
	var (
		flags  checkpointFlags
		output string
		rank   int
	)
	cmd := &cobra.Command{
		Use:   "get JOB [PATH|ID]",
		Short: "Download a checkpoint, by default the newest",
		Long:  "Verifies the data, and writes only into a new or empty folder. The token needs read-job and read-fs.",
		Args:  cobra.RangeArgs(1, 2),
		RunE: func(cmd *cobra.Command, args []string) error {
			api, list, err := flags.findSome(cmd.Context(), args)
			if err != nil {
				return err
			}
			c := list[len(list)-1]
			if list[0].CheckpointKey != c.CheckpointKey {
				return fmt.Errorf("several allocations of job %q have checkpoints: pass an ID from `rxvision checkpoint list`",
					args[0])
			}
			if rank < 0 || rank >= max(c.Ranks, 1) {
				return fmt.Errorf("--rank is %d, but the checkpoint has the ranks 0 to %d", rank, c.Ranks-1)
			}
			dir := cmp.Or(output, "checkpoint-"+filepath.Base(c.ID))
			paths, err := jobfiles.Download(cmd.Context(), cmd.ErrOrStderr(), api, c, dir, client.DownloadOptions{Rank: rank})
			if err != nil {
				return err
			}
			return flags.printPaths(cmd, paths)
		},
	}
	flags.add(cmd)
	cmd.Flags().StringVarP(&output, "output", "o", "", "new or empty folder to write into (default: checkpoint-ID)")
	cmd.Flags().IntVar(&rank, "rank", 0, "rank whose file to take where several ranks of a gang wrote the same path")
	return cmd
}

func (f *checkpointFlags) printPaths(cmd *cobra.Command, paths []string) error {
	if f.JSON {
		return cli.PrintJSON(cmd.OutOrStdout(), paths)
	}
	for _, path := range paths {
		fmt.Fprintln(cmd.OutOrStdout(), cluster.Printable(path))
	}
	return nil
}

func newCheckpointDelete() *cobra.Command {
	var (
		flags checkpointFlags
		all   bool
	)
	cmd := &cobra.Command{
		Use:   "delete JOB {PATH|ID|--all}",
		Short: "Delete checkpoints",
		Long:  "A path selects all checkpoints that list it as PATH. A job without checkpoints starts from the beginning.",
		Args:  cobra.RangeArgs(1, 2),
		RunE: func(cmd *cobra.Command, args []string) error {
			if all == (len(args) == 2) {
				return errors.New("name one checkpoint, or pass --all")
			}
			api, list, err := flags.findSome(cmd.Context(), args)
			if err != nil {
				return err
			}
			for _, c := range list {
				if err := api.DeleteCheckpoint(cmd.Context(), c.Namespace, c.ID); err != nil {
					return err
				}
				fmt.Fprintf(cmd.OutOrStdout(), "Deleted %s (%s)\n", cmp.Or(c.Name, "a state"), c.ID)
			}
			return nil
		},
	}
	flags.add(cmd)
	cmd.Flags().BoolVar(&all, "all", false, "delete all checkpoints of the job")
	return cmd
}
