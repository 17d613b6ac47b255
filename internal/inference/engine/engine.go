// Package engine has the table of the servers for models that are not ONNX, and chooses one for a model's files.
package engine

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"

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
	// StopsAbandoned is set if the engine stops work on a whole answer when the connection closes.
	StopsAbandoned bool
}

// An entry describes an engine.
type entry struct {
	name   string
	traits Traits
	takes  string // what it recognizes, for messages
	// recognizes reports whether the engine can serve the model. If several can, the first in the table does.
	recognizes func(*draft) bool
	// plan selects the files, and adds the memory, the trial request and the arguments that depend on the model.
	plan func(*draft, context.Context) error

	packages    string // PyPI's, or one of conda-forge's
	gpuPackages string // if they differ
	isConda     bool
	command     string
	env         map[string]string
	protocol    string
	// fixed lists the flags that the user cannot pass, besides the host and the port.
	fixed string
	// fallback matches a line of the start-up log which shows that the GPUs do not hold what was planned.
	fallback *regexp.Regexp
}

var table = []entry{
	{
		name: Command, takes: "a folder and a command after --",
		recognizes: (*draft).hasCommand, plan: (*draft).planCommand,
		env: map[string]string{
			"HOST": "{host}", "PORT": "{port}", "UVICORN_HOST": "{host}", "UVICORN_PORT": "{port}",
			"BENTOML_DO_NOT_TRACK": "true", "GRADIO_ANALYTICS_ENABLED": "False", "RAY_USAGE_STATS_ENABLED": "0",
		},
		protocol: cluster.ProtocolHTTP,
	},
	{
		name: MLflow, traits: Traits{BlamesClient: true}, takes: "a folder with the file " + mlflowManifest,
		recognizes: func(d *draft) bool { return d.has(mlflowManifest) }, plan: (*draft).planMLflow,
		command:  "mlflow models serve --model-uri {dir} --env-manager local --host {host} --port {port}",
		protocol: cluster.ProtocolHTTP,
		fixed:    "-m --model-uri --env-manager -h -p --enable-mlserver",
	},
	{
		name: VLLM, traits: Traits{StopsAbandoned: true},
		takes: "a language model or Whisper in safetensors, with --gpus",
		// An image may hold a build for CPUs.
		recognizes: func(d *draft) bool {
			isOwnBuild := d.Engine == VLLM && d.Image != ""
			return d.hasSafetensors() && (d.GPUs > 0 || isOwnBuild)
		},
		plan:     (*draft).planVLLM,
		packages: "vllm==0.36.0",
		command:  "vllm serve {dir} --served-model-name {name} --host {host} --port {port} --load-format safetensors",
		env:      map[string]string{"HF_HUB_OFFLINE": "1"},
		protocol: cluster.ProtocolOpenAI,
		fixed: "--model --served-model-name --api-key --config --trust-remote-code --gpu-memory-utilization " +
			"--kv-cache-memory-bytes -tp --tensor-parallel-size -pp --pipeline-parallel-size",
		fallback: regexp.MustCompile(`CPU offloaded parameters: [\d.]+`),
	},
	{
		name: Transformers, takes: "a language model or Whisper in safetensors",
		recognizes: (*draft).hasSafetensors, plan: (*draft).planTransformers,
		packages: "transformers[serving]==5.27.1 torch==2.16.0",
		// Without a model here, the server would load any path that a request names.
		command: "transformers serve " + transformersName + " --host {host} --port {port}",
		env: map[string]string{
			"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_UPDATE_CHECK": "1",
			"OMP_WAIT_POLICY": "PASSIVE", // on a busy node, a spinning thread delays the one that it waits for
		},
		protocol: cluster.ProtocolOpenAI,
		fixed:    "--trust-remote-code",
		fallback: regexp.MustCompile(`were offloaded to the (?:cpu|disk)|CUDA initialization: .{1,100}`),
	},
	{
		name: LlamaCpp, traits: Traits{StreamIsEqual: true}, takes: "a GGUF file",
		recognizes: func(d *draft) bool { return d.find(".gguf") != nil }, plan: (*draft).planLlama,
		// Unlike 7880, build 9222 logs its offloaded layers only with --verbosity 4.
		packages: "llama.cpp=9222=cpu*", gpuPackages: "llama.cpp=7880=cuda*", isConda: true,
		command:  "llama-server --alias {name} --host {host} --port {port} --threads {threads} --no-webui --offline",
		protocol: cluster.ProtocolOpenAI,
		fixed:    "-m --model -a --alias --api-key --api-key-file -hf --hf-repo -mu --model-url --log-disable",
		fallback: regexp.MustCompile(`offloaded (\d+)/(\d+) layers to GPU|failed to initialize CUDA|no usable GPU found|` +
			`context size reduced from \d+ to \d+|\d+ layers \( *[1-9]\d* overflowing\)`),
	},
}

// commonEnv is set for all engines.
var commonEnv = map[string]string{
	"DO_NOT_TRACK": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "MLFLOW_DISABLE_TELEMETRY": "true", "VLLM_NO_USAGE_STATS": "1",
	"OMP_NUM_THREADS": "{threads}", "PYTHONUNBUFFERED": "1",
}

func lookUp(name string) (_ entry, known bool) {
	i := slices.IndexFunc(table, func(e entry) bool { return e.name == name })
	if i < 0 {
		return entry{}, false
	}
	return table[i], true
}

// TraitsOf returns the traits of an engine, and reports whether the name is known.
func TraitsOf(name string) (Traits, bool) {
	e, known := lookUp(name)
	return e.traits, known
}

// Names returns the names of all engines, sorted.
func Names() (names []string) {
	for _, e := range table {
		names = append(names, e.name)
	}
	slices.Sort(names)
	return names
}

// CPUFallback returns a sentence if the start-up log of a server with GPUs shows that it has left layers on the CPU, or
// has shortened its context. Otherwise it returns "".
func CPUFallback(engine string, log []byte) string {
	e, _ := lookUp(engine)
	if e.fallback == nil {
		return ""
	}
	for _, m := range e.fallback.FindAllSubmatch(log, 100) {
		isComplete := len(m) == 3 && m[1] != nil && bytes.Equal(m[1], m[2])
		if !isComplete {
			return fmt.Sprintf("%s has left layers on the CPU or shortened its context (%.150q): check the GPU's driver, "+
				"raise --gpus, or lower --context or --slots", engine, m[0])
		}
	}
	return ""
}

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
func Choose(ctx context.Context, s Source, o Options) (*Plan, error) {
	named, known := lookUp(o.Engine)
	if o.Engine != "" && !known {
		return nil, invalid("unknown engine %.50q: use one of %s", o.Engine, strings.Join(Names(), ", "))
	}
	d := newDraft(s, o)
	if d.hasCommand() && cmp.Or(o.Engine, Command) != Command {
		return nil, invalid("the arguments for %s must start with a flag, not %.50q: to run a command, leave out --engine",
			o.Engine, o.Args[0])
	}
	if !d.hasCommand() && !d.has(mlflowManifest) {
		if err := d.readConfig(ctx); err != nil {
			return nil, err
		}
	}

	for _, e := range table {
		if cmp.Or(o.Engine, e.name) == e.name && e.recognizes(d) {
			return d.complete(ctx, e)
		}
	}
	if err := d.refuse(ctx); err != nil || !known {
		return nil, err
	}
	return nil, invalid("the engine %s needs %s", named.name, named.takes)
}
