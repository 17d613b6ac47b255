package runcmd

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/infercmd"
	"github.com/rxvision/rxvision/cmd/internal/jobcmd"
	"github.com/rxvision/rxvision/cmd/internal/jobfiles"
	"github.com/rxvision/rxvision/cmd/internal/project"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/inference/batch"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/jobgen"
)

// Names of a local input and output in the working directory of a task.
const (
	batchInput    = "input"
	batchOutput   = "output"
	batchPrevious = "previous"
)

// A batchRun is one call of `rxvision batch`.
type batchRun struct {
	folderRun
	spec    batch.Spec
	options infercmd.PhotoOptions
}

// NewBatch returns the command `rxvision batch`.
func NewBatch() *cobra.Command {
	r := new(batchRun)
	cmd := &cobra.Command{
		Use:   "batch MODEL INPUT OUTPUT",
		Short: "Run a model over a folder or a bucket on the cluster",
		Long: `Runs a model over many inputs as a batch job, apart from its serving replicas, and writes one row for
each input: its result or its error. INPUT and OUTPUT are local folders or s3://BUCKET/PREFIX.

MODEL is NAME:VERSION, NAME@ALIAS or NAME. NAME alone means the newest version, and is refused if
the alias production points at another.

INPUT holds photos, or tables in Parquet or JSON Lines; it may also be one table. A text model reads
the column "text". Any other model reads a column for each of its inputs, with that name.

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
	f.StringVar(&r.job.Name, "name", "", "ID of the new job (default: the model's name with a random suffix)")
	f.IntVar(&r.spec.Shards, "workers", 0, "tasks that share the inputs (default: those of a local OUTPUT, or 1)")
	f.StringVar(&r.spec.Format, "output-format", batch.Parquet, "format of the output: parquet or jsonl")
	f.StringVar(&r.spec.Columns, "columns", "",
		"column with the texts, or columns with the values of the model's only input, separated by commas")
	f.StringVar(&r.spec.ID, "id", "", `column of a table to copy to the output's column "id"`)
	f.IntVar(&r.spec.MaxErrors, "max-errors", batch.DefaultMaxErrors,
		"percent of the inputs that may fail before the job does; the first 20 always may")
	f.StringVar(&r.spec.Task, "task", "", "task to ask for, such as embed (default: the model's own)")
	f.IntVar(&r.options.TopK, "top-k", 0, "most results for a photo (default: 5 classes, or 300 objects)")
	f.StringVar(&r.options.Labels, "labels", "", "labels for zero-shot classification, with commas or as a JSON array")
	r.options.Add(f)

	f.StringVar(&r.gpus, "gpus", "0", "GPUs for each worker, or a share of one such as 0.5")
	f.IntVar(&r.job.CPU, "cpu", 500, "CPU to reserve for each worker, in MHz; it may use more")
	f.IntVar(&r.job.MemoryMiB, "memory", 0, "memory for each worker, in MiB (default: from the model)")
	f.IntVar(&r.job.Priority, "priority", jobgen.BatchPriority, "priority, from 1 to 100")
	r.addJobFlags(cmd)
	f.SetNormalizeFunc(func(_ *pflag.FlagSet, name string) pflag.NormalizedName {
		return pflag.NormalizedName(cmp.Or(map[string]string{"gpu": "gpus"}[name], name)) // as in `model deploy`
	})
	return cmd
}

func (r *batchRun) run(cmd *cobra.Command, args []string) error {
	ctx := cmd.Context()
	if err := r.connect(cmd); err != nil {
		return err
	}
	if !cmd.Flags().Changed("workers") {
		r.spec.Shards = workersOf(args[2])
	}
	if err := r.readSettings(); err != nil {
		return err
	}
	cleanUp, err := r.readLocations(args[1], args[2])
	defer cleanUp()
	if err != nil {
		return err
	}
	if err := r.spec.Check(); err != nil {
		return err
	}
	m, v, err := resolveModel(ctx, r.api, args[0])
	if err != nil {
		return err
	}
	served := m.Aliases[jobgen.DefaultAlias]
	if served != 0 && served != v.Version && !strings.ContainsAny(args[0], ":@") {
		return fmt.Errorf("%s could mean two versions: name %[1]s@%s, which is version %d, or the newest, %[1]s:%[4]d",
			m.Name, jobgen.DefaultAlias, served, v.Version)
	}
	r.job.Predict(v, r.spec)

	if err := r.chooseName(ctx, "batch-"+strings.ReplaceAll(v.Model, "/", "-")); err != nil {
		return err
	}
	if err := r.chooseDriver(ctx, []string{"onnx"}); err != nil {
		return err
	}
	if err := r.checkStored(ctx); err != nil {
		return err
	}
	if !batch.InBucket(args[2]) && !r.printJob {
		if err := checkWritable(args[2]); err != nil {
			return err
		}
	}
	r.out.Notice("model %s, version %d", v.Model, v.Version)
	if err := r.uploadData(ctx); err != nil {
		return err
	}

	r.OwnsFiles = true
	err = r.submit(cmd)
	_, hasEnded := errors.AsType[cli.ExitCode](err)
	switch {
	case batch.InBucket(args[2]) || r.printJob || (err != nil && !hasEnded):
		return err
	case ctx.Err() != nil:
		r.out.Notice("the rows will stay on the cluster: get them with `rxvision job download %s`", r.job.Name)
		return err
	}
	if fetchErr := r.fetch(cmd, args[2]); fetchErr != nil { // a failed job's rows need not be computed again
		return fmt.Errorf("%w; to get the rows: rxvision job download %s", fetchErr, r.job.Name)
	}
	if err != nil {
		return err
	}
	r.out.Notice("the rows are in %s", args[2])
	return os.RemoveAll(filepath.Join(args[2], batch.UnfinishedDir)) // the job could delete only its own copy
}

// workersOf returns the number of workers that have written a local output, or else 1.
func workersOf(output string) int {
	settings := struct {
		Workers int `json:",string"`
	}{Workers: 1}
	if text, err := os.ReadFile(filepath.Join(output, batch.SettingsFile)); err == nil {
		_ = json.Unmarshal(text, &settings) // the job reports a damaged file
	}
	return settings.Workers
}

func (r *batchRun) readSettings() error {
	if r.spec.Shards < 1 || r.spec.Shards > batch.MaxShards {
		return fmt.Errorf("--workers %d: use 1 to %d", r.spec.Shards, batch.MaxShards)
	}
	query := r.options.Values()
	if r.options.Labels != "" {
		query.Set("labels", r.options.Labels)
	}
	r.spec.Options = query.Encode()
	_, err := task.ParseOptions(query)
	return cmp.Or(err, r.readJobFlags())
}

// readLocations sets the input and the output, and lists the local files that the job needs.
func (r *batchRun) readLocations(input, output string) (cleanUp func(), _ error) {
	cleanUp = func() {}
	r.spec.Input, r.spec.Output = input, output
	r.localData = map[string]*project.Folder{}
	add := func(name, dir string) (err error) {
		r.localData[name], err = project.ScanInput(dir, output)
		r.job.Workspace.Data = append(r.job.Workspace.Data, cluster.DataSource{Name: name})
		return err
	}

	if named := batch.TableFormat(output); named != "" && named != r.spec.Format {
		return cleanUp, fmt.Errorf("%s would be a folder of %s files: add --output-format %s, or choose another name",
			output, r.spec.Format, named)
	}
	if !batch.InBucket(output) {
		r.spec.Output = batchOutput
		entries, err := os.ReadDir(output)
		entries = slices.DeleteFunc(entries, func(e fs.DirEntry) bool { return strings.HasPrefix(e.Name(), ".") })
		_, stateErr := os.Stat(filepath.Join(output, batch.StateDir))
		switch {
		case r.detach:
			return cleanUp, errors.New("--detach needs an OUTPUT in a bucket, because this command fills a local one")
		case err != nil && !errors.Is(err, fs.ErrNotExist):
			return cleanUp, err
		case len(entries) > 0 && stateErr != nil:
			return cleanUp, fmt.Errorf("%s has other files: choose a new or empty folder", output)
		case len(entries) > 0:
			r.spec.Previous = batchPrevious
			if err := add(batchPrevious, output); err != nil {
				return cleanUp, err
			}
		}
	}
	if batch.InBucket(input) {
		return cleanUp, nil
	}

	r.spec.Input = batchInput
	info, err := os.Stat(input)
	if err == nil {
		r.spec.Source, err = sourceOf(input, output)
	}
	if err != nil {
		return cleanUp, err
	}
	if info.IsDir() {
		return cleanUp, add(batchInput, input)
	}
	if batch.TableFormat(input) == "" {
		return cleanUp, fmt.Errorf("%s is neither a folder nor a table: use a .parquet or .jsonl file", input)
	}
	r.spec.Input = path.Join(batchInput, filepath.Base(input))
	dir, cleanUp, err := project.FolderWith(input)
	if err != nil {
		return cleanUp, err
	}
	return cleanUp, add(batchInput, dir)
}

// checkWritable creates a local output, so that a job does not compute rows that have no place to go.
func checkWritable(output string) error {
	if err := os.MkdirAll(output, 0o777); err != nil {
		return err
	}
	temp, err := os.MkdirTemp(output, ".download-")
	if err != nil {
		return err
	}
	return os.Remove(temp)
}

// sourceOf returns the name by which an output knows its local input. For a local output it is relative to that, so
// that the two can move together.
func sourceOf(input, output string) (string, error) {
	input, err := realPath(input)
	if err != nil || batch.InBucket(output) {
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
func (r *batchRun) fetch(cmd *cobra.Command, output string) error {
	list, err := r.api.Checkpoints(cmd.Context(), r.job.Namespace, r.job.Name)
	if err != nil {
		return err
	}
	job, err := jobcmd.FindJob(cmd.Context(), r.api, r.job.Name, 0)
	if err != nil {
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
		if _, err := jobfiles.Download(cmd, r.api, c, dir, 0); err != nil {
			return err
		}
		if err := mergeRows(filepath.Join(dir, batchOutput), output); err != nil {
			return err
		}
	}
	return jobfiles.CheckStored(cmd.ErrOrStderr(), job.Allocations, "")
}

// mergeRows moves the files of one output into another, unless the two have different settings.
func mergeRows(from, to string) error {
	ours, ourErr := os.ReadFile(filepath.Join(from, batch.SettingsFile))
	theirs, theirErr := os.ReadFile(filepath.Join(to, batch.SettingsFile))
	if ourErr == nil && theirErr == nil && !bytes.Equal(ours, theirs) {
		return fmt.Errorf("a run with other settings has written to %s meanwhile", to)
	}
	return project.MoveFiles(from, to)
}
