// Package engine has the table of the servers for models that are not ONNX, and chooses one for a model's files.
package engine

import (
	"context"
	"io"

	"github.com/rxvision/rxvision/cluster"
)

// Names of the engines.
const (
	LlamaCpp     = "llama.cpp"
	VLLM         = "vllm"
	Transformers = "transformers"
	MLflow       = "mlflow"
	Command      = "command" // the user's own
)

// Traits holds what gateways and proxies must know about an engine. The zero value suits an unknown one.
type Traits struct {
	// StreamIsEqual is set if a stream adds up to the whole answer, and fails with the same status.
	StreamIsEqual bool
	// BlamesClient is set if the engine reports a failure of the model itself with status 400.
	BlamesClient bool
}

// TraitsOf returns the traits of an engine, and reports whether the name is known.
func TraitsOf(name string) (Traits, bool) {
	t, known := map[string]Traits{
		LlamaCpp: {StreamIsEqual: true}, VLLM: {}, Transformers: {}, MLflow: {BlamesClient: true}, Command: {},
	}[name]
	return t, known
}

// Names returns the names of all engines.
func Names() []string { return []string{LlamaCpp, VLLM, Transformers, MLflow, Command} }

// A Source holds the files of a model, which may be remote. Choose reads only small files, and the start of others.
type Source struct {
	Files []cluster.ModelFile // only their paths and sizes are needed
	// Read calls read with the content of a file, and returns its error. The function may stop early.
	Read func(ctx context.Context, path string, read func(io.Reader) error) error
}

// Options holds the user's choices. Zero values select the defaults.
type Options struct {
	Engine string
	Image  string
	// Args is the user's command. For another engine, it holds further arguments, and the first starts with a hyphen.
	Args []string
	Env  map[string]string

	Packages cluster.PythonRequest // those of a command; for another engine, only Version and With apply
	GPUs     float64               // of a replica
	Context  int                   // tokens of one conversation
	Slots    int

	TrustRemoteCode bool // run the Python files that come with weights

	// The following fields apply to a command.
	Protocol, Health, Paths string
	Trial                   *cluster.TrialRequest // also for MLflow
}

// A Plan describes the version to make of a Source.
type Plan struct {
	Program cluster.ModelProgram // whose packages are yet to be pinned
	Files   []string             // the paths in the Source that the version needs
	// Added holds small files that list the packages, by path. If Program.Packages.File is set and is not among them,
	// installing the packages needs the model's own files.
	Added   map[string]string
	Summary string   // such as "a GGUF model for llama.cpp: 4 conversations of 4096 tokens; 1536 MiB, of which …"
	Notices []string // for the user
}

// Choose returns the plan for serving a model with an engine. It returns nil without an error if no engine recognizes
// the files, and the options name none. For a known kind of file that no engine serves, the error has the steps that
// convert it. It does not look for ONNX files, which callers prefer.
func Choose(ctx context.Context, s Source, o Options) (*Plan, error) { return nil, nil }
