package planner

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"path"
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
	switch {
	case err != nil:
		return nil, err
	case value(s.resources.GPUs) != 0:
		return nil, invalid("--gpus: a conversion runs on CPUs: remove the flag")
	case r.Weights != "" && !strings.HasPrefix(r.Weights, cluster.FolderPrefix):
		return nil, invalid("the weights %.200q are not an uploaded folder", r.Weights)
	case !s.ACL.Allow(acl.ReadJob, s.Namespace, ""):
		return nil, cluster.Errorf(cluster.CodeForbidden,
			"Permission denied: setting a model's origin needs %s in namespace %q", acl.ReadJob, s.Namespace)
	}
	if origin := namedOrigin(s.Namespace, r); origin != nil {
		if err := s.snap.CheckOrigin(*origin); err != nil {
			return nil, err
		}
	}

	return &draft{
		file: jobFile{
			Name: randomName("convert-" + r.Model), Requirements: "requirements.txt", Python: jobgen.Python,
			Groups:    []group{commandGroup([]string{"python", "convert.py", r.Kind, convertInput, convertOutput}, data)},
			Resources: withDefaults(s.resources, batchCPU, librariesMiB+copies*int(r.WeightBytes>>20)),
		},
		drivers: s.commandDrivers(), program: &program{"rxvision-convert", jobgen.Converter()}, output: output,
	}, nil
}

// namedOrigin returns the origin that a request names, or nil.
func namedOrigin(namespace string, r *apitype.ConvertRequest) *cluster.ModelOrigin {
	if r.JobID == "" && r.AllocID == "" {
		return nil
	}
	return &cluster.ModelOrigin{Namespace: namespace, JobID: r.JobID, AllocID: r.AllocID}
}

// conversionKey returns a digest of all that decides the files of a conversion's version.
func (s *scope) conversionKey(ctx context.Context, r apitype.ConvertRequest) (string, error) {
	key, stored, err := s.snap.Input(s.Namespace, r.Weights)
	if err != nil {
		return "", err
	}
	weights, err := s.planner.Trees.Contents(ctx, key, stored)
	if err != nil {
		return "", err
	}

	sum := sha256.New()
	fmt.Fprint(sum, toJSON([]any{r.Model, r.Kind, r.Source, r.Parameters, value(s.resources.NodePool), weights.Items()}))
	for _, name := range []string{"convert.py", "requirements.txt"} {
		text, _ := fs.ReadFile(jobgen.Converter(), name) // the file is embedded
		sum.Write(text)
	}
	return fmt.Sprintf("%x", sum.Sum(nil)), nil
}

// converted returns the version that a conversion has left. Its source comes from the request, and never from the job.
func converted(namespace string, r *apitype.ConvertRequest, files *tree.Contents) (*product, error) {
	patterns := append(modeldir.Companions(convertOutput), "model.onnx", "model.onnx.data")
	export := files.Renamed(func(name string) (string, bool) {
		name, inExport := strings.CutPrefix(name, convertOutput+"/")
		return "1/" + name, inExport && slices.ContainsFunc(patterns, func(pattern string) bool {
			matches, _ := path.Match(pattern, name) // the patterns are valid
			return matches
		})
	})

	// The registry compares the export's answers with these.
	for _, sample := range []string{modelconfig.SamplePrefix + "0", modelconfig.SamplePrefix + "1"} {
		if !slices.ContainsFunc(export.Files, func(f tree.StoredFile) bool { return path.Dir(f.Path) == "1/"+sample }) {
			return nil, invalid("the job's files lack %s/%s", convertOutput, sample)
		}
	}

	added := map[string][]byte{}
	if r.Source != "" {
		added[modeldir.ModelFile+modelconfig.SourceSuffix] = []byte(r.Source + "\n")
	}
	if len(r.Parameters) > 0 {
		added[modelconfig.Filename] = modelconfig.ParameterText(r.Parameters)
	}
	return &product{files: export, added: added, description: r.Description, origin: namedOrigin(namespace, r)}, nil
}
