package runcmd

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/modelfiles"
	"github.com/rxvision/rxvision/cmd/internal/project"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli/local"
)

const dataHelp = `DATA is a local folder or table, s3://BUCKET/PREFIX or job/RUN/PATH. It holds one of:
  a folder of photos for each class
  a table in CSV, JSON Lines or Parquet, with a column "label", and a column "file" or "text" or the model's inputs
  photos with a JSON file of COCO, or with YOLO's labels and its YAML file or classes.txt`

// qualityFlags holds the flags of a command that measures a model on data.
type qualityFlags struct {
	jobFlags
	job     apitype.JobRequest
	request apitype.OptimizeRequest
}

func (r *qualityFlags) add(cmd *cobra.Command) {
	f := cmd.Flags()
	s := &r.request.Settings
	f.StringVar(&s.Annotations, "annotations", "", "path in the data of the file with the labels (default: the only one)")
	f.StringVar(&s.Split, "split", "", "part of the data to read, such as test (default: val for YOLO)")
	f.StringVar(&s.LabelColumn, "label-column", "", "column of a table with the classes (default: label)")
	f.StringVar(&s.Columns, "columns", "",
		"column with the photos or texts, or columns with the values of the model's only input, separated by commas")
	f.StringVar(&s.ClassNames, "class-names", "",
		"path in the data of a JSON object that maps its class names to the model's (default: they are the same)")
	f.StringArrayVar(&r.request.Secrets, "secrets", nil,
		"path of a stored variable, such as nomad/jobs, whose AWS_* items open the bucket; repeatable")
	AddResourceFlags(f, &r.job, "from the model")
	r.Add(cmd)
}

// addWorkers adds the flag that only evaluations have.
func (r *qualityFlags) addWorkers(cmd *cobra.Command) {
	cmd.Flags().IntVar(&r.request.Workers, "workers", 0, "number of tasks that share the inputs (default: 1)")
}

// submit calls session.start in the namespace that owns the model.
func (r *qualityFlags) submit(cmd *cobra.Command, model, data string) (*session, *apitype.JobPlan, error) {
	s, err := r.connect(cmd)
	if err != nil {
		return nil, nil, err
	}
	name, _ := apitype.SplitModel(model)
	m, err := s.api.Model(cmd.Context(), name)
	if err != nil {
		return nil, nil, err
	}
	s.api = s.api.InNamespace(m.Owner())

	r.request.Model = model
	if r.request.Data, err = locate(data); err != nil {
		return nil, nil, fmt.Errorf("data: %w", err)
	}
	if info, err := os.Stat(data); err == nil && !info.IsDir() {
		dir, remove, err := project.FolderWith(data)
		defer remove()
		if err != nil {
			return nil, nil, err
		}
		data = dir
	}
	var uploads []upload
	if r.request.Data == "" {
		folder, err := project.ScanData(data)
		if err == nil {
			err = checkTables(folder)
		}
		if err != nil {
			return nil, nil, fmt.Errorf("data: %w", err)
		}
		uploads = []upload{{what: "data", folder: folder, location: &r.request.Data}}
	}

	plan, err := s.start(&r.job, uploads)
	return s, plan, err
}

// awaitEvaluation follows an evaluation until the servers have recorded it.
func (s *session) awaitEvaluation(plan *apitype.JobPlan) (*cluster.ModelEvaluation, error) {
	ctx := s.cmd.Context()
	v, _ := s.api.ModelVersion(ctx, plan.Model, plan.Version) // without it, only the workers' output is missing
	if e := v.Evaluation(plan.JobID); e != nil && e.Spec.Workers > 1 {
		if err := s.followAside(plan.JobID + cluster.PredictorSuffix); err != nil {
			return nil, err
		}
	}
	if err := s.followAside(plan.JobID); err != nil {
		return nil, err
	}
	for {
		now, err := s.api.ModelVersion(ctx, plan.Model, plan.Version)
		if err != nil && !client.Temporary(err) {
			return nil, err
		}
		switch e := now.Evaluation(plan.JobID); {
		case err == nil && e == nil:
			return nil, fmt.Errorf("a later evaluation has replaced this one: see `rxvision model show %s`", plan.Model)
		case err == nil && e.Status == cluster.EvaluationFailed:
			return nil, fmt.Errorf("the evaluation has no result, because %s", show.Printable(e.Problem))
		case err == nil && e.Result != nil:
			return e, nil
		}
		if err := local.Pause(ctx); err != nil {
			return nil, err
		}
	}
}

// NewEvaluate returns the command `rxvision model evaluate`.
func NewEvaluate() *cobra.Command {
	r := new(qualityFlags)
	r.job.Evaluate = &r.request.EvaluateRequest
	cmd := &cobra.Command{
		Use:   "evaluate MODEL DATA",
		Short: "Score a model on labeled data, and keep the result with its version",
		Long: `Runs a job that predicts as "rxvision batch" does, and scores the answers with scikit-learn or pycocotools.
MODEL is NAME, NAME@ALIAS or NAME:VERSION. Classes are matched by name. An input that fails counts as wrong.
The predictions are kept, so another threshold or other labels need no second pass.

` + dataHelp,
		Example: `  rxvision model evaluate clothes examples/fashion/images
  rxvision model evaluate yolo:3 s3://bucket/coco --annotations annotations/val.json --secrets nomad/jobs`,
		Args: cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			s, plan, err := r.submit(cmd, args[0], args[1])
			if plan == nil {
				return err
			}
			e, err := s.awaitEvaluation(plan)
			if err != nil {
				return err
			}
			return r.Print(cmd, e, "%s:%d: %s", plan.Model, plan.Version, evaluationText(e))
		},
	}
	cmd.Flags().StringVar(&r.request.Settings.Threshold, "threshold", "",
		"probability above which answers count; the result then opens no alias (default: the served one)")
	cmd.Flags().BoolVar(&r.request.NewClasses, "new-classes", false,
		"accept classes that the model lacks, and count their inputs as wrong")
	r.addWorkers(cmd)
	r.addModes(cmd.Flags())
	r.add(cmd)
	return cmd
}

func evaluationText(e *cluster.ModelEvaluation) string {
	r := e.Result
	if r == nil {
		return strings.TrimSuffix(e.Status+": "+show.Printable(e.Problem), ": ")
	}
	text := fmt.Sprintf("%s %.4f", r.Main, r.Metrics[r.Main].Float())
	for _, name := range slices.Sorted(maps.Keys(r.Metrics)) {
		if name != r.Main {
			text += fmt.Sprintf(", %s %.4f", name, r.Metrics[name].Float())
		}
	}
	if threshold := e.Spec.Settings.Threshold; threshold != "" {
		text += "; at threshold " + threshold
	}
	if r.Ignored != "" {
		text += "; ignored " + show.Printable(r.Ignored)
	}
	return fmt.Sprintf("%s; %d inputs, %d failed; data %.19s", text, r.Inputs, r.Failed, r.DataDigest)
}

// PrintEvaluations prints the requirements of a model's aliases, and the evaluations of its versions.
func PrintEvaluations(w io.Writer, m *apitype.ModelInfo) error {
	for _, alias := range slices.Sorted(maps.Keys(m.Requirements)) {
		r := m.Requirements[alias]
		fmt.Fprintf(w, "\nalias %s requires %s, on data %.19s\n", alias, r, r.DataDigest)
	}
	var rows [][]string
	for _, v := range m.Versions {
		for _, e := range v.Evaluations {
			rows = append(rows, []string{fmt.Sprint(v.Version), e.JobID, evaluationText(e)})
		}
	}
	if rows == nil {
		return nil
	}
	fmt.Fprintln(w)
	return show.Table(w, "VERSION|EVALUATED BY|RESULT", rows)
}

// NewRequire returns the command `rxvision model require`.
func NewRequire() *cobra.Command {
	var (
		r                       qualityFlags
		req                     apitype.RequirementRequest
		lowest, drop, tolerance float64
		remove                  bool
	)
	cmd := &cobra.Command{
		Use:   "require NAME ALIAS [DATA]",
		Short: "Make every promotion of an alias wait for an evaluation",
		Long: `Evaluates the alias's version, or else the newest, and pins the data and the settings. From then on, the
alias moves only to a version that reaches --min, and loses at most --max-drop against the current one.
It must lose no class. A detector must also keep its precision, recall and count error at the served settings,
within --tolerance. The data may have classes that only a later version knows.
A promotion starts the missing evaluations and waits for them. A rollback never waits.

This command requires model:require, which no policy shorthand includes, and submit-job in the model's namespace.

` + dataHelp,
		Example: `  rxvision model require clothes production examples/fashion/images --min 0.85 --max-drop 0.01
  rxvision model require clothes production --remove`,
		Args: cobra.RangeArgs(2, 3),
		RunE: r.OnModel(func(cmd *cobra.Command, args []string, api *client.Client, m *apitype.ModelInfo) error {
			alias := args[1]
			if cmd.Flags().Changed("min") {
				req.Min = &lowest
			}
			if cmd.Flags().Changed("max-drop") {
				req.MaxDrop = &drop
			}
			if cmd.Flags().Changed("tolerance") {
				req.Tolerance = &tolerance
			}
			hasLimit := req != apitype.RequirementRequest{}
			switch {
			case remove && len(args) == 2 && !hasLimit:
				if err := api.RemoveRequirement(cmd.Context(), m.Name, alias); err != nil {
					return err
				}
				return r.Print(cmd, nil, "%s@%s requires nothing", m.Name, alias)
			case remove || len(args) == 2:
				return errors.New("expected DATA, or else only --remove")
			case !(min(lowest, drop, tolerance) >= 0 && max(lowest, drop, tolerance) <= 1):
				return errors.New("--min, --max-drop and --tolerance must be from 0 to 1: one point of accuracy is 0.01")
			}
			if err := cluster.ValidAlias(alias); err != nil {
				return err
			}

			req.Version = cmp.Or(m.Aliases[alias], m.LatestVersion)
			r.request.NewClasses = true
			r.job.Evaluate = &r.request.EvaluateRequest
			s, plan, err := r.submit(cmd, fmt.Sprintf("%s:%d", m.Name, req.Version), args[2])
			if err != nil {
				return err
			}
			e, err := s.awaitEvaluation(plan)
			if err != nil {
				return err
			}

			req.JobID = plan.JobID
			required, err := api.SetRequirement(cmd.Context(), m.Name, alias, req)
			if err != nil {
				return err
			}
			for _, warning := range required.Warnings {
				s.out.Notice("warning: %s", warning)
			}
			return r.Print(cmd, required, "%s:%d: %s\n%[1]s@%[4]s requires %[5]s",
				m.Name, req.Version, evaluationText(e), alias, required)
		}),
	}
	f := cmd.Flags()
	f.Float64Var(&lowest, "min", 0, "lowest value of the metric, from 0 to 1 (default: none)")
	f.Float64Var(&drop, "max-drop", 0, fmt.Sprintf(
		"largest loss against the alias's current version (default: %g, or any with --min)", apitype.DefaultMaxDrop))
	f.Float64Var(&tolerance, "tolerance", 0, fmt.Sprintf(
		"largest loss in a detector's precision, recall and count error (default: %g, or --max-drop if that is larger)",
		apitype.DefaultTolerance))
	f.BoolVar(&req.AllowLostClasses, "allow-lost-classes", false, "accept a version that no longer finds a class")
	r.addWorkers(cmd)
	f.StringVar(&req.Metric, "metric", "", "metric to compare (default: accuracy, map or mask_map)")
	f.BoolVar(&remove, "remove", false, "remove the requirement")
	r.add(cmd)
	return cmd
}

// NewOptimize returns the command `rxvision model optimize`.
func NewOptimize() *cobra.Command {
	var data string
	r := new(qualityFlags)
	r.job.Optimize = &r.request
	cmd := &cobra.Command{
		Use:   "optimize MODEL --data DATA",
		Short: "Find a faster version for CPUs that is as good, and register it",
		Long: `Runs a job that quantizes the model to int8 in several ways, and measures the speed of each on its node.
It compares them with the original on inputs that were not used for calibration: by accuracy or mAP if the
data has labels, and otherwise by classes, objects or nearest neighbors. The fastest one within the tolerance
becomes the next version, also if you detach. No alias moves. If none qualifies, the exit code is 1.

` + dataHelp + `
  any of these without labels`,
		Example: `  rxvision model optimize resnet --data photos
  rxvision model optimize minilm@production --data questions.parquet --columns question`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			s, plan, err := r.submit(cmd, args[0], data)
			if plan == nil {
				return err
			}
			v, description, err := s.awaitVersion(plan.JobID)
			if err != nil {
				return err
			}
			modelfiles.PrintWarnings(cmd.ErrOrStderr(), v)
			return r.Print(cmd, v, "model %s version %d: %s\nto serve it on CPUs: rxvision model deploy %[1]s:%[2]d",
				v.Model, v.Version, description)
		},
	}
	f := cmd.Flags()
	f.StringVar(&data, "data", "", "inputs like those that the model will get, with or without labels")
	_ = cmd.MarkFlagRequired("data") // cannot fail: the flag exists
	f.Float64Var(&r.request.Tolerance, "tolerance", 0.01, "accuracy or mAP that may be lost, with labels")
	f.Float64Var(&r.request.Agreement, "agreement", 0,
		"share that must stay the same, without labels (default: 0.9 of classes or objects, 0.85 of 10 nearest neighbors)")
	f.StringSliceVar(&r.request.Recipes, "recipes", nil,
		"recipes to try, of "+strings.Join(apitype.Recipes, ", ")+" (default: the first two, where they apply)")
	r.addModes(f)
	r.add(cmd)
	return cmd
}
