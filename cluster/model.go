package cluster

import (
	"cmp"
	"regexp"
	"slices"
	"strings"
	"time"
)

// Model is a named series of versions (MLflow: registered model). A name has 1 to 128 characters from [a-zA-Z0-9_.-]
// and starts with a letter or digit.
type Model struct {
	Name          string
	Description   string
	LatestVersion uint64 // the highest version that exists
	Aliases       map[string]uint64
	CreateTime    int64
	CreateIndex   uint64
	ModifyIndex   uint64

	// Namespace is the model's owner, set when the model is first pushed. Only jobs in this namespace or in
	// AllowedNamespaces may serve the model. Models that predate ownership have no namespace, and any job may serve
	// them.
	Namespace string `json:",omitempty"`
	// AllowedNamespaces lists other namespaces that may serve the model. It may contain AllNamespaces.
	AllowedNamespaces []string `json:",omitempty"`

	// Retention limits the versions that are kept. If it is nil, all are.
	Retention *ModelRetention `json:",omitempty"`
	// HighestDeleted is the highest version that has been deleted. A model never uses a number twice.
	HighestDeleted uint64 `json:",omitempty"`

	// Requirements holds, by alias, the evaluation that a version must pass before the alias moves to it.
	Requirements map[string]*AliasRequirement `json:",omitempty"`
}

// Owner returns the model's namespace, or the default one for a model that predates ownership.
func (m *Model) Owner() string { return cmp.Or(m.Namespace, DefaultNamespace) }

// LastNumber returns the highest version number that the model has used.
func (m *Model) LastNumber() uint64 { return max(m.LatestVersion, m.HighestDeleted) }

// ModelRetention selects the versions of a model to keep. A version is deleted if neither field keeps it and nothing
// uses it.
type ModelRetention struct {
	Versions int           // keeps this many of the newest versions
	Age      time.Duration // keeps the versions that are younger
}

// RetiredArtifact is a file that only deleted model versions refer to. The stores keep it as long as the region can be
// restored to a time before the deletion.
type RetiredArtifact struct {
	Digest  string // sha256:<hex>
	Model   string // with Version, the last version that referred to it
	Version uint64
	Time    int64 // of the deletion, in unix nanoseconds
}

// AllNamespaces is the namespace wildcard in model allow lists and list requests.
const AllNamespaces = "*"

// Allows reports whether jobs in a namespace may serve the model. Gateways send requests only to replicas in allowed
// namespaces.
func (m *Model) Allows(namespace string) bool {
	if m.Namespace == "" || m.Namespace == namespace {
		return true
	}
	return slices.Contains(m.AllowedNamespaces, namespace) || slices.Contains(m.AllowedNamespaces, AllNamespaces)
}

// PlatformFiles is the platform of a model version that is a folder of weights, for a server other than our worker.
// Such a version always has a manifest, whose paths are those of the folder. It has no inputs or outputs.
const PlatformFiles = "files"

// ModelVersion is an immutable model artifact and the metadata extracted from it. The artifact is an ONNX file or a
// ModelManifest.
type ModelVersion struct {
	Model       string
	Version     uint64 // 1, 2, 3…
	Digest      string // sha256:<hex>
	Size        int64  // bytes
	Platform    string // onnxruntime_onnx, ensemble or PlatformFiles
	Inputs      []TensorSpec
	Outputs     []TensorSpec
	Properties  map[string]string  // custom metadata of the ONNX file
	Origin      *ModelOrigin       // the job that produced it; nil if unknown
	Manifest    *ModelManifest     `json:",omitempty"` // nil: the artifact is an ONNX file
	MLflow      []*MLflowImport    `json:",omitempty"` // oldest first; changes, like Evaluations
	Evaluations []*ModelEvaluation `json:",omitempty"` // oldest first
	Submitter   string             `json:",omitempty"` // like Job.Submitter
	CreateTime  int64
	CreateIndex uint64
	ModifyIndex uint64
}

// ModelManifest lists the contents of a model directory in Triton's layout. The manifest's JSON is stored as the model
// version's artifact. It includes each file's digest, so the artifact's digest covers everything that is served.
type ModelManifest struct {
	Files []ModelFile // sorted by path
	// Models lists the models that an ensemble calls, directly or through other ensembles. Each appears once and is
	// pinned to a version. The list is sorted by name.
	Models []*ModelRef `json:",omitempty"`
	// Platform is PlatformFiles for a folder of weights, whose paths are not in Triton's layout. Otherwise it is empty.
	Platform string `json:",omitempty"`
	// Program is the server for such a folder. It is nil if a job must bring one.
	Program *ModelProgram `json:",omitempty"`
}

// ModelFile is a file in a model directory, stored as a separate artifact. Path is slash-separated and relative to
// the directory. Version-specific files are under "1/".
type ModelFile struct {
	Path   string
	Digest string // sha256:<hex>
	Size   int64  // bytes
}

// Steps returns the models that an ensemble depends on, transitively.
func (v *ModelVersion) Steps() []*ModelRef {
	if v.Manifest == nil {
		return nil
	}
	return v.Manifest.Models
}

// Holds reports whether the version's artifact or one of its files has the given digest.
func (v *ModelVersion) Holds(digest string) bool {
	return v.Digest == digest ||
		v.Manifest != nil && slices.ContainsFunc(v.Manifest.Files, func(f ModelFile) bool { return f.Digest == digest })
}

// Digests returns the digests of the version's files, followed by that of its artifact.
func (v *ModelVersion) Digests() (digests []string) {
	if v.Manifest != nil {
		for _, f := range v.Manifest.Files {
			digests = append(digests, f.Digest)
		}
	}
	return append(digests, v.Digest)
}

// Bytes returns the size of the model's own files.
func (v *ModelVersion) Bytes() int64 {
	if v.Manifest == nil {
		return v.Size
	}
	n := int64(0)
	for _, f := range v.Manifest.Files {
		n += f.Size
	}
	return n
}

// MaxManifest limits a ModelManifest's JSON, in bytes.
const MaxManifest = 1 << 20

// TensorSpec is a tensor of a model's signature; -1 in Shape is a dynamic size.
// Datatype is an Open Inference Protocol name (FP32, INT64, BYTES…).
type TensorSpec struct {
	Name     string
	Datatype string
	Shape    []int64
}

var (
	modelName = regexp.MustCompile(`^[a-zA-Z0-9][a-zA-Z0-9_.-]{0,127}$`)
	aliasName = regexp.MustCompile(`^[a-zA-Z][a-zA-Z0-9_-]{0,63}$`)
)

// ValidModelName returns an error if name is not a valid model name.
func ValidModelName(name string) error {
	if !modelName.MatchString(name) {
		return Errorf(CodeInvalid,
			"invalid model name %q: use 1 to 128 letters, digits, '_', '.', '-', starting with a letter or digit", name)
	}
	return nil
}

// RegistryName returns the name under which the registry holds a model. Registry names have no slash, so Hugging Face's
// Org/Name is stored as Org--Name. Any other text is returned unchanged.
func RegistryName(name string) string {
	org, rest, _ := strings.Cut(name, "/")
	if org == "" || rest == "" || strings.Contains(rest, "/") {
		return name
	}
	return org + "--" + rest
}

// ValidAlias returns an error if alias is not a valid alias.
func ValidAlias(alias string) error {
	if !aliasName.MatchString(alias) {
		return Errorf(CodeInvalid, "invalid alias %q: use 1 to 64 letters, digits, '_', '-', starting with a letter", alias)
	}
	return nil
}

// ModelOrigin identifies the job that produced a model version. The client supplies the origin. When the model version
// is recorded, resolveOrigin verifies the origin and fills in its missing fields.
type ModelOrigin struct {
	Namespace  string
	JobID      string
	JobVersion uint64
	AllocID    string // "": only the job is known
	EvalID     string // the evaluation that placed the allocation

	// The following fields are copied from a run.
	Commit string       `json:",omitempty"` // of its code, in Git
	Data   []DataSource `json:",omitempty"`
}

// DigestRef returns a reference that identifies v by its digest, for use before v has a version number. Job files have
// no syntax for such a reference. PinModels rewrites the reference to NAME:VERSION.
func (v *ModelVersion) DigestRef() *ModelRef {
	return &ModelRef{Reference: v.Model + "@" + v.Digest, Name: v.Model, Digest: v.Digest}
}
