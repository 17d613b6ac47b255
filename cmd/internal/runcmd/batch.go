package runcmd

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cmd/internal/infercmd"
	"github.com/rxvision/rxvision/cmd/internal/jobcmd"
	"github.com/rxvision/rxvision/cmd/internal/jobfiles"
	"github.com/rxvision/rxvision/cmd/internal/project"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/inference/batch"
)

// batchFlags holds the flags of `rxvision batch`.
type batchFlags struct {
	userJobFlags
	request apitype.BatchRequest
	options infercmd.PhotoOptions
}

// NewBatch returns the command `rxvision batch`.
func NewBatch() *cobra.Command {
	r := new(batchFlags)
	cmd := &cobra.Command{
		Use:   "batch MODEL INPUT OUTPUT",
		Short: "Run a model over a folder or a bucket on the cluster",
		Long: `Runs a model over many inputs as a batch job, apart from its serving replicas, and writes one row for
each input: its result or its error. INPUT and OUTPUT are local folders or s3://BUCKET/PREFIX.
INPUT may also be job/RUN/PATH, in the files of a run.

MODEL is NAME:VERSION, NAME@ALIAS or NAME. NAME alone means the newest version, and is refused if
the alias production points at another.

INPUT holds photos, or tables in Parquet, CSV or JSON Lines; it may also be one table. A text model
reads the column "text", and an image model the photos in the Parquet column "image". Any other
model reads a column for each of its inputs, with that name.

A second run with the same OUTPUT does only the new, changed and failed inputs. It must have the same
INPUT, version and settings. The rows of inputs that are gone move to OUTPUT/` + batch.GoneDir + `.

The job reaches buckets with its own AWS_* variables; see --secrets and --env.`,
		Example: `  rxvision batch resnet photos predictions
  rxvision batch yolo@production s3://bucket/photos s3://bucket/boxes --workers 8 --gpus 1 --spot --secrets aws
  rxvision batch minilm reviews.parquet vectors --columns review --id review_id`,
		Args: cobra.ExactArgs(3),
		RunE: r.run,
	}

	f := cmd.Flags()
	f.StringVar(&r.request.Name, "name", "", "ID of the new job (default: the model's name with a random suffix)")
	f.IntVar(&r.request.Workers, "workers", 1, "tasks that share the inputs")
	f.StringVar(&r.request.Format, "output-format", batch.Parquet, "format of the output: parquet or jsonl")
	f.StringVar(&r.request.Columns, "columns", "",
		"column with the photos or texts, or columns with the values of the model's only input, separated by commas")
	f.StringVar(&r.request.ID, "id", "", `column of a table to copy to the output's column "id"`)
	r.request.MaxErrors = f.Int("max-errors", batch.DefaultMaxErrors,
		"percent of the inputs that may fail before the job does; the first 20 always may")
	f.StringVar(&r.request.Task, "task", "", "task to ask for, such as embed (default: the model's own)")
	f.IntVar(&r.options.TopK, "top-k", 0, "most results for a photo (default: 5 classes, or 300 objects)")
	f.StringVar(&r.options.Labels, "labels", "", "labels for zero-shot classification, with commas or as a JSON array")
	r.options.Add(f)
	f.IntVar(&r.request.Priority, "priority", 0, "priority, from 1 to 100 (default 20)")
	f.BoolVar(&r.request.NoBorrow, "no-borrow", false, noBorrowHelp)
	f.DurationVar(&r.request.TimeLimit, "time", 0, timeHelp)
	r.add(cmd, &r.request.JobOptions, "from the model")
	return cmd
}

func (r *batchFlags) run(cmd *cobra.Command, args []string) error {
	input, output := args[1], args[2]
	s, err := r.connect(cmd)
	if err != nil {
		return err
	}
	req := &r.request
	req.Model = args[0]
	if req.Workers < 1 {
		return fmt.Errorf("--workers %d: use 1 to %d", req.Workers, batch.MaxShards)
	}
	query := r.options.Values()
	if r.options.Labels != "" {
		query.Set("labels", r.options.Labels)
	}
	req.Options = query.Encode()
	if req.Env, err = ReadEnv(r.env, s.out); err != nil {
		return err
	}

	previous, err := readOutput(req, output)
	if err != nil {
		return err
	}
	if req.Output == "" && r.detach {
		return errors.New("--detach needs an OUTPUT in a bucket, because this command fills a local one")
	}
	uploads, cleanUp, err := readInput(req, input, output)
	defer cleanUp()
	if err != nil {
		return err
	}

	r.job.Batch = req
	plan, err := s.start(&r.job, append(previous, uploads...))
	if plan == nil {
		return err
	}
	s.OwnsFiles = true
	if req.Output != "" {
		return s.Wait(cmd, s.api, plan.JobID)
	}
	return s.awaitRows(plan.JobID, output, req.Workers)
}

// awaitRows follows a job, and moves its rows to a local folder. It does so for a failed job too, so that the next run
// need not compute them again.
func (s *session) awaitRows(job, output string, workers int) error {
	jobErr := s.Wait(s.cmd, s.api, job)
	if s.cmd.Context().Err() != nil {
		s.out.Notice("the rows will stay on the cluster: get them with `rxvision job download %s`", job)
		return jobErr
	}
	if _, hasEnded := errors.AsType[cli.ExitCode](jobErr); jobErr != nil && !hasEnded {
		return jobErr
	}

	if err := s.fetch(job, output); err != nil {
		return fmt.Errorf("%w; to get the rows: rxvision job download %s", err, job)
	}
	if jobErr != nil {
		return jobErr
	}
	if err := removeReplaced(output, workers); err != nil {
		return err
	}
	s.out.Notice("the rows are in %s", output)
	return os.RemoveAll(filepath.Join(output, batch.UnfinishedDir)) // the job could delete only its own copy
}

// removeReplaced deletes the files of runs with other numbers of workers, once a job has taken over their rows.
func removeReplaced(output string, workers int) error {
	files := os.DirFS(output)
	marks, err := fs.Glob(files, fmt.Sprintf("%s/part-*-%d", batch.DoneDir, workers))
	if len(marks) == 0 {
		return err
	}
	current, _ := batch.Division(path.Base(marks[0]))

	for _, dir := range batch.PartDirs {
		names, _ := fs.Glob(files, path.Join(dir, "*")) // the pattern is valid
		for _, name := range names {
			if division, ok := batch.Division(path.Base(name)); !ok || division == current {
				continue
			}
			if err := os.Remove(filepath.Join(output, name)); err != nil {
				return err
			}
		}
	}
	return nil
}

// readOutput sets a request's output. It returns the upload of a local output that has earlier rows.
func readOutput(req *apitype.BatchRequest, output string) (_ []upload, err error) {
	if named := batch.TableFormat(output); named != "" && named != batch.CSV && named != req.Format {
		return nil, fmt.Errorf("%s would be a folder of %s files: add --output-format %s, or choose another name",
			output, req.Format, named)
	}
	if req.Output, err = locate(output); err != nil || req.Output != "" {
		return nil, err
	}

	if err := checkWritable(output); err != nil {
		return nil, fmt.Errorf("cannot write to %s: %w", output, err)
	}
	entries, _ := os.ReadDir(output) // it need not exist
	if !slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return !strings.HasPrefix(e.Name(), ".") }) {
		return nil, nil
	}
	if _, err := os.Stat(filepath.Join(output, batch.StateDir)); err != nil {
		return nil, fmt.Errorf("%s has other files: choose a new or empty folder", output)
	}
	folder, err := project.ScanInput(output, "")
	return []upload{{what: "earlier rows", folder: folder, location: &req.Previous}}, err
}

// readInput sets the input of a request that has its output. It returns the upload of a local input. The caller must
// call cleanUp, even after an error.
func readInput(req *apitype.BatchRequest, input, output string) (_ []upload, cleanUp func(), err error) {
	cleanUp = func() {}
	if req.Input, err = locate(input); err != nil || req.Input != "" {
		return nil, cleanUp, err
	}
	info, err := os.Stat(input)
	if err != nil {
		return nil, cleanUp, err
	}
	if req.Source, err = sourceOf(input, output, req.Output == ""); err != nil {
		return nil, cleanUp, err
	}

	if _, err := os.Stat(filepath.Join(input, ".hoodie")); err == nil { // hidden, so the job would not see it
		return nil, cleanUp, fmt.Errorf("%s is a table of Apache Hudi: export its current rows to Parquet", input)
	}
	if !info.IsDir() {
		if batch.TableFormat(input) == "" {
			return nil, cleanUp, fmt.Errorf("%s is neither a folder nor a table: use a .parquet, .csv or .jsonl file", input)
		}
		req.Table = filepath.Base(input)
		if input, cleanUp, err = project.FolderWith(input); err != nil {
			return nil, cleanUp, err
		}
	}
	folder, err := project.ScanInput(input, output)
	if err != nil {
		return nil, cleanUp, err
	}
	return []upload{{what: "input", folder: folder, location: &req.Input}}, cleanUp, checkTables(folder)
}

// checkTables refuses a table such as Delta Lake's before its upload. If the folder also has photos, only the job
// knows whether it needs the table.
func checkTables(folder *project.Folder) (refusal error) {
	for _, file := range folder.Files {
		if batch.IsPhoto(file.Path) {
			return nil
		}
		if hasLog, err := batch.CheckFormat(file.Path); hasLog && refusal == nil {
			refusal = err
		}
	}
	return refusal
}

// checkWritable returns an error unless a folder can be created and filled, so that a job does not compute rows that
// have no place to go.
func checkWritable(dir string) error {
	if _, err := os.Lstat(dir); errors.Is(err, fs.ErrNotExist) && filepath.Dir(dir) != dir {
		return checkWritable(filepath.Dir(dir))
	}
	temp, err := os.MkdirTemp(dir, ".download-")
	if err != nil {
		return err
	}
	return os.Remove(temp)
}

// sourceOf returns the name by which an output knows its local input. For a local output it is relative to that, so
// that the two can move together.
func sourceOf(input, output string, isLocal bool) (string, error) {
	input, err := realPath(input)
	if err != nil || !isLocal {
		return input, err
	}
	if output, err = realPath(output); err != nil {
		return "", err
	}
	if input == output {
		return "", errors.New("INPUT and OUTPUT are the same folder: choose another OUTPUT")
	}
	return filepath.Rel(output, input)
}

// realPath returns an absolute path without links. The file need not exist.
func realPath(name string) (string, error) {
	name, err := filepath.Abs(name)
	if err != nil {
		return "", err
	}
	resolved, err := filepath.EvalSymlinks(name)
	if !errors.Is(err, fs.ErrNotExist) {
		return resolved, err
	}
	parent, err := realPath(filepath.Dir(name))
	return filepath.Join(parent, filepath.Base(name)), err
}

// fetch moves what the job has written to a local folder.
func (s *session) fetch(id, output string) error {
	ctx := s.cmd.Context()
	job, err := jobcmd.FindJob(ctx, s.api, id, 0)
	if err != nil {
		return err
	}
	list, err := s.api.Checkpoints(ctx, *job.Job.Namespace, id)
	if err != nil {
		return err
	}

	if err := os.MkdirAll(output, 0o777); err != nil {
		return err
	}
	temp, err := os.MkdirTemp(output, ".download-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(temp)

	for folder, c := range jobfiles.NewestByFolder(list, "", true) {
		dir := filepath.Join(temp, folder)
		c.Kind = "" // a worker writes whole files, so the warning for a failed task does not apply
		if _, err := jobfiles.Download(ctx, s.out.Err, s.api, c, dir, client.DownloadOptions{}); err != nil {
			return err
		}
		if err := mergeRows(filepath.Join(dir, apitype.BatchOutputDir), output); err != nil {
			return err
		}
	}
	return jobfiles.CheckStored(s.out.Err, job.Allocations, "")
}

// mergeRows moves the files of one output into another, unless the two have different settings.
func mergeRows(from, to string) error {
	for _, name := range []string{batch.SettingsFile, batch.SettingsFile + batch.StateSuffix} {
		ours, ourErr := os.ReadFile(filepath.Join(from, name))
		theirs, theirErr := os.ReadFile(filepath.Join(to, name))
		if ourErr == nil && theirErr == nil && !bytes.Equal(ours, theirs) {
			return fmt.Errorf("a run with other settings has written to %s meanwhile", to)
		}
	}
	return project.MoveFiles(from, to)
}
