package planner

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/modeldir"
	"github.com/rxvision/rxvision/internal/jobgen"
	"github.com/rxvision/rxvision/internal/tree"
)

// Folders in the working directory of a conversion.
const (
	convertInput  = "model"
	convertOutput = "export"
)

// convert returns a job that exports weights to ONNX.
func (s *scope) convert(r *apitype.ConvertRequest) (*draft, error) {
	// An export holds up to three copies of the weights, and 16-bit weights double when they are loaded.
	const librariesMiB, copies = 2048, 6

	output, err := s.outputTo(r.Model)
	if err != nil {
		return nil, err
	}
	data, err := s.dataList(cluster.DataSource{Name: convertInput, Source: r.Weights})
	weights, _ := cluster.ParseLocation(r.Weights) // an invalid one is not stored
	switch {
	case err != nil:
		return nil, err
	case value(s.resources.GPUs) != 0:
		return nil, invalid("--gpus: a conversion runs on CPUs: remove the flag")
	case r.Weights != "" && !weights.Stored():
		return nil, invalid("the weights %.200q are not an uploaded folder or job/RUN/PATH", r.Weights)
	case weights.Kind == cluster.LocationJob && !s.ACL.Allow(acl.ReadFS, s.Namespace, ""):
		return nil, cluster.Errorf(cluster.CodeForbidden,
			"Permission denied: the files of a run need %s in namespace %q", acl.ReadFS, s.Namespace)
	case !s.ACL.Allow(acl.ReadJob, s.Namespace, ""):
		return nil, cluster.Errorf(cluster.CodeForbidden,
			"Permission denied: setting a model's origin needs %s in namespace %q", acl.ReadJob, s.Namespace)
	}
	if origin := namedOrigin(s.Namespace, r); origin != nil {
		if err := s.snap.CheckOrigin(*origin); err != nil {
			return nil, err
		}
	}

	d := &draft{
		file: jobFile{
			Name: randomName("convert-" + r.Model), Requirements: "requirements.txt", Python: jobgen.Python,
			Groups:    []group{commandGroup([]string{"python", "convert.py", r.Kind, convertInput, convertOutput}, data)},
			Resources: withDefaults(s.resources, batchCPU, librariesMiB+copies*int(r.WeightBytes>>20)),
		},
		drivers: s.commandDrivers(), program: &program{"rxvision-convert", jobgen.Converter()}, output: output,
	}
	if r.Kind == apitype.ConvertUltralytics {
		g := commandGroup([]string{"python", "convert.py", convertInput, convertOutput}, data)
		g.Meta[cluster.MetaPythonWith] = toJSON([]string{ultralyticsFor(r.LibraryVersion)})
		d.file.Groups = []group{g}
		d.program = &program{"rxvision-ultralytics", jobgen.Ultralytics()}
		d.fromUser = true // the checkpoint is a pickle
	}
	return d, nil
}

// recentUltralytics matches the versions from 8.4 on. Most older ones cannot export with the job's PyTorch.
var recentUltralytics = regexp.MustCompile(`^(8\.([4-9]|[1-9]\d)|(9|[1-9]\d)\.\d{1,2})\.\d{1,4}$`)

// ultralyticsFor returns the requirement for the library that exports a checkpoint of the stated version.
func ultralyticsFor(stated string) string {
	if recentUltralytics.MatchString(stated) {
		return "ultralytics>=8.4,<=" + stated // the index may lack that very version
	}
	return "ultralytics==" + jobgen.UltralyticsVersion
}

// namedOrigin returns the origin that a request names, or nil.
func namedOrigin(namespace string, r *apitype.ConvertRequest) *cluster.ModelOrigin {
	if r.JobID == "" && r.AllocID == "" {
		return nil
	}
	return &cluster.ModelOrigin{Namespace: namespace, JobID: r.JobID, AllocID: r.AllocID}
}

// conversionKey returns a digest of all that decides the files of a conversion's version.
func (s *scope) conversionKey(ctx context.Context, r apitype.ConvertRequest, converter fs.FS) (string, error) {
	weights, l, _, err := openTree(ctx, s.snap, s.planner.Trees, s.Namespace, r.Weights)
	if err != nil {
		return "", err
	}

	sum := sha256.New()
	fmt.Fprint(sum, toJSON([]any{r.Model, r.Kind, r.Source, r.Parameters, value(s.resources.NodePool), weights.Items()}))
	fmt.Fprint(sum, l.Path, r.LibraryVersion)
	for _, name := range []string{"convert.py", "requirements.txt"} {
		text, _ := fs.ReadFile(converter, name) // the file is embedded
		sum.Write(text)
	}
	return fmt.Sprintf("%x", sum.Sum(nil)), nil
}

// converted returns the version that a conversion has left. Its source comes from the request, and never from the job.
func converted(namespace string, r *apitype.ConvertRequest, files *tree.Contents) (*product, error) {
	patterns := append(modeldir.Companions(convertOutput), "model.onnx", "model.onnx.data")
	export := files.Renamed(func(name string) (string, bool) {
		name, inExport := strings.CutPrefix(name, convertOutput+"/")
		return "1/" + name, inExport && matchesAny(patterns, name)
	})

	// The registry compares the export's answers with these.
	for _, sample := range []string{modelconfig.SamplePrefix + "0", modelconfig.SamplePrefix + "1"} {
		if !slices.ContainsFunc(export.Files, func(f tree.StoredFile) bool { return path.Dir(f.Path) == "1/"+sample }) {
			return nil, invalid("the job's files lack %s/%s", convertOutput, sample)
		}
	}

	added := settingsFiles(r.Source, r.Parameters)
	return &product{files: export, added: added, description: r.Description, origin: namedOrigin(namespace, r)}, nil
}

// settingsFiles returns the files that record the source and the parameters of an ONNX model, by path.
func settingsFiles(source string, parameters map[string]string) map[string][]byte {
	added := map[string][]byte{}
	if source != "" {
		added[modeldir.ModelFile+modelconfig.SourceSuffix] = []byte(source + "\n")
	}
	if len(parameters) > 0 {
		added[modelconfig.Filename] = modelconfig.ParameterText(parameters)
	}
	return added
}
