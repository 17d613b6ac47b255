package recoverycmd

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/raftstore"
	"github.com/rxvision/rxvision/raftstore/snapshot"
)

// NewSnapshot returns the command `rxvision snapshot`.
func NewSnapshot() *cobra.Command {
	cmd := &cobra.Command{Use: "snapshot", Short: "Save, inspect and restore the state of a region"}
	cmd.AddCommand(newSnapshotSave(), newSnapshotInspect(), newSnapshotRestore())
	return cmd
}

func newSnapshotSave() *cobra.Command {
	var (
		c     connect.Flags
		stale bool
	)
	cmd := &cobra.Command{
		Use:   "save [FILE]",
		Short: "Save the region's state to an archive",
		Long: `Saves the region's state to an archive, as "nomad operator snapshot save" does. The archive does
not include model artifacts, which are kept in the blob store.

FILE is written atomically and must not already exist. The default is rxvision-TIME.snap.

With --stale, the archive can lack the last second before the server lost its leader or crashed.
"rxvision server recover" gets every write from the directory of a stopped server.`,
		Example: "  rxvision snapshot save backup.snap",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := c.Client()
			if err != nil {
				return err
			}
			path := "rxvision-" + time.Now().UTC().Format("20060102T150405Z") + ".snap"
			if len(args) > 0 {
				path = args[0]
			}
			if _, err := os.Lstat(path); err == nil {
				return fmt.Errorf("%s already exists; choose another name", path)
			}
			err = createAtomic(path, func(w io.Writer) error {
				_, err := api.SaveSnapshot(cmd.Context(), stale, w, show.Bar(cmd.ErrOrStderr(), "save "+path).Set)
				return err
			})
			if cluster.CodeOf(err) == cluster.CodeNoLeader && !stale {
				err = fmt.Errorf("%w; use --stale to save this server's own state", err)
			}
			if err != nil {
				return fmt.Errorf("save snapshot: %w", err)
			}
			in, err := snapshot.Inspect(path)
			if err != nil {
				return err
			}
			if in.Fault != nil {
				return fmt.Errorf("%s was saved, but it cannot be restored: %w", path, in.Fault)
			}
			if c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), describe(in))
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "saved %s: index %d, %s, verified\n",
				path, in.Index, cli.FormatBytes(in.Length))
			return err
		},
	}
	c.Add(cmd)
	cmd.Flags().BoolVar(&stale, "stale", false, "use the contacted server's local state, even if there is no leader")
	return cmd
}

// createAtomic creates a file that appears at path only after it is fully on disk. It never overwrites an existing
// file.
func createAtomic(path string, write func(io.Writer) error) error {
	f, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+"-*")
	if err != nil {
		return err
	}
	err = write(f)
	if err == nil {
		err = f.Sync()
	}
	err = errors.Join(err, f.Close())
	if err == nil {
		err = os.Link(f.Name(), path) // fails if path was created in the meantime
	}
	return errors.Join(err, os.Remove(f.Name()))
}

// snapshotInfo is the output of `snapshot inspect -json`.
type snapshotInfo struct {
	Path, Kind  string
	Index, Term uint64
	Created     time.Time
	CreatedBy   string
	Length      int64 // file size in bytes
	Size        int64 // state size in bytes
	Tables      []snapshot.TableInfo
	Sound       bool
	Fault       string `json:",omitempty"`
}

func describe(in *snapshot.Inspection) snapshotInfo {
	t := snapshotInfo{
		Path: in.Path, Kind: in.Kind, Index: in.Index, Term: in.Term, Created: in.Created, CreatedBy: in.CreatedBy,
		Length: in.Length, Size: in.Size, Tables: in.Tables, Sound: in.Fault == nil,
	}
	if in.Fault != nil {
		t.Fault = in.Fault.Error()
	}
	return t
}

func newSnapshotInspect() *cobra.Command {
	var asJSON bool
	cmd := &cobra.Command{
		Use:   "inspect FILE",
		Short: "Verify a snapshot and summarize its contents",
		Long: `Verifies every checksum in a snapshot and loads its full state in memory. The exit code is 1 if
the snapshot cannot be restored.

FILE is an archive from "rxvision snapshot save" or "nomad operator snapshot save", or a server's
internal snapshot file (DATA-DIR/raft/snapshots/*/state.bin).`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			in, err := snapshot.Inspect(args[0])
			if err != nil {
				return err
			}
			if asJSON {
				err = cli.PrintJSON(cmd.OutOrStdout(), describe(in))
			} else if in.Fault == nil || in.Tables != nil {
				err = printInspection(cmd.OutOrStdout(), in)
			}
			if err == nil && in.Fault != nil {
				err = fmt.Errorf("%s cannot be restored: %w", args[0], in.Fault)
			}
			return err
		},
	}
	cmd.Flags().BoolVar(&asJSON, "json", false, "print the output as JSON")
	return cmd
}

func printInspection(w io.Writer, in *snapshot.Inspection) error {
	verdict := "valid: all checksums match and the state is complete"
	if in.Fault != nil {
		verdict = "CORRUPT: " + in.Fault.Error()
	}
	_, err := fmt.Fprintf(w, "Kind     %s, %s\nIndex    %d\nTerm     %d\nCreated  %s\nBy       %s\nVerdict  %s\n\n",
		in.Kind, cli.FormatBytes(in.Length), in.Index, in.Term, in.Created.UTC().Format(time.RFC3339),
		in.CreatedBy, verdict)
	if err != nil {
		return err
	}
	var rows [][]string
	records := 0
	size := int64(0)
	for _, t := range in.Tables {
		if t.Records == 0 {
			continue
		}
		rows = append(rows, []string{t.Name, strconv.Itoa(t.Records), cli.FormatBytes(t.Bytes)})
		records += t.Records
		size += t.Bytes
	}
	rows = append(rows, []string{"total", strconv.Itoa(records), cli.FormatBytes(size)})
	return show.Table(w, "TABLE|RECORDS|SIZE", rows)
}

func newSnapshotRestore() *cobra.Command {
	var c connect.Flags
	cmd := &cobra.Command{
		Use:   "restore FILE",
		Short: "Replace the region's state with the contents of an archive",
		Long: `Replaces the region's entire state with the contents of an archive. The current state is lost,
so save it first.

The restore is atomic: if it fails, nothing changes. The archive is verified before it is
uploaded, and again by the server. A warning names the models and checkpoints whose files are
missing. If the blob store has files that the archive does not know, the servers delete nothing
until you run "rxvision server adopt-blobs".`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := c.Client()
			if err != nil {
				return err
			}
			in, err := restoreArchive(cmd, api, args[0])
			if err != nil {
				return fmt.Errorf("restore %s: %w", args[0], err)
			}
			if c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), describe(in))
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "restored %s: index %d, saved %s\n",
				args[0], in.Index, in.Created.UTC().Format(time.RFC3339))
			return err
		},
	}
	c.Add(cmd)
	return cmd
}

func restoreArchive(cmd *cobra.Command, api *client.Client, path string) (*snapshot.Inspection, error) {
	in, err := snapshot.Inspect(path)
	switch {
	case err != nil:
		return nil, err
	case in.Fault != nil:
		return nil, in.Fault
	case in.Kind != snapshot.KindArchive:
		return nil, errors.New("this is a server's internal snapshot file; only archives from `rxvision snapshot save` " +
			"can be restored")
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return in, uploadArchive(cmd, api, "restore "+path, f, in.Length)
}

// uploadArchive restores an archive of the given size in bytes, and prints the server's warning.
func uploadArchive(cmd *cobra.Command, api *client.Client, label string, archive io.Reader, size int64) error {
	warning, err := api.RestoreSnapshot(cmd.Context(), archive, size, show.Bar(cmd.ErrOrStderr(), label).Set)
	if warning != "" {
		fmt.Fprintln(cmd.ErrOrStderr(), "warning:", cluster.Printable(warning))
	}
	return err
}

// NewServerRebuild returns the command `rxvision server rebuild`.
func NewServerRebuild() *cobra.Command {
	var (
		dir   string
		force bool
	)
	cmd := &cobra.Command{
		Use:   "rebuild",
		Short: "Reset a corrupt server so that it can recover from its peers",
		Long: `Moves a stopped server's log, snapshots and identity to DATA-DIR/raft/damaged-TIME.

On its next start, the server joins the region under a new identity. It becomes a voter once it
has caught up with the leader. The old identity is removed like any dead server. Reusing it
would be unsafe: a voter that forgets its vote and log can cause acknowledged writes to be lost.

The region's other servers must be reachable through --retry-join. The command fails for a
region's only server, which has no peers to recover from. Use "rxvision server rebuild-log" instead.

With --force, such a server starts empty, so that you can restore a snapshot. It keeps all files
of models and checkpoints.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			moved, err := raftstore.Rebuild(findRaftDir(dir), force)
			if err != nil {
				return err
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(),
				"moved the old data to %s; start the server, and delete that directory once the server is healthy\n", moved)
			return err
		},
	}
	cmd.Flags().StringVar(&dir, "data-dir", filepath.Join(local.DefaultDataDir, "server"),
		"data directory of the server, or its raft subdirectory")
	cmd.Flags().BoolVar(&force, "force", false, "rebuild even if this server may hold the only copy of the state")
	return cmd
}

// NewServerAdopt returns the command `rxvision server adopt-blobs`.
func NewServerAdopt() *cobra.Command {
	var (
		c   connect.Flags
		yes bool
	)
	cmd := &cobra.Command{
		Use:   "adopt-blobs",
		Short: "Let the current state delete the models and checkpoints that it does not know",
		Long: `The blob store records which state it belongs to. An empty, older or foreign state deletes
nothing from it, so that you can still restore the right one. An empty or foreign state
also stores nothing in it.

Without --yes, the command only checks this, and exits with 1 if the servers delete nothing.
With --yes, the current state becomes the owner. The servers then delete the checkpoints that
it does not know within minutes, and such model files after a day.`,
		Example: "  rxvision server adopt-blobs\n  rxvision server adopt-blobs --yes",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			api, err := c.Client()
			if err != nil {
				return err
			}
			if yes {
				if err := api.AdoptBlobs(cmd.Context()); err != nil {
					return err
				}
			}
			owner, err := api.BlobOwner(cmd.Context())
			if err != nil {
				return err
			}
			if owner.Problem != "" {
				return errors.New(owner.Problem)
			}
			return c.Print(cmd, owner, "the current state owns the blob store, and unused files are deleted")
		},
	}
	c.Add(cmd)
	cmd.Flags().BoolVar(&yes, "yes", false, "give up the files that the current state does not know")
	return cmd
}
