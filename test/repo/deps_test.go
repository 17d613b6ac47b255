// Package repo_test checks the repository as a whole: its architecture, documents and conventions.
package repo_test

import (
	"go/ast"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

const module = "github.com/rxvision/rxvision/"

// layers lists the top-level folders from the bottom up. A package may import from the layers below its own. Folders
// in one layer never import each other: the layer above connects them through small interfaces.
var layers = [][]string{
	{"cluster", "examples", "jobs", "monitoring"},
	{"internal"},
	{"client"},
	{"scheduler", "raftstore", "agent", "gateway", "worker"},
	{"server"},
	{"cmd", "test"},
}

// rule lists the packages that pkg may import from its own top-level folder, and the reason for the restriction.
type rule struct {
	pkg string
	may []string // relative to the top-level folder, whose own package goes by the folder's name
	why string
}

// rules applies inside each top-level folder. A package without a row imports nothing from its own folder. Tests
// may import anything.
var rules = []rule{
	{"cluster", []string{"internal/codec", "internal/sorted"}, "the records must not depend on the state machine"},
	{"cluster/state", []string{
		"cluster", "internal/codec", "internal/sorted", "state/internal/engine",
	}, "the rules must replay identically on every server and in the simulator"},
	{"cluster/internal/codec/gen", []string{"internal/codec"}, "it generates a codec for any types"},
	{"cluster/internal/codecgen", []string{
		"cluster", "internal/codec/gen", "state",
	}, "it writes the codec for the records and the commands"},

	{"internal/interpolate", []string{"proc"}, "it evaluates expressions in a process that can be killed"},
	{"internal/containerconfig", []string{"interpolate"}, "servers and agents must read a config block identically"},
	{"internal/tree", []string{"bufpool", "taskfs", "tensorfile"}, "it stores files, and never decides when"},
	{"internal/checkpoint", []string{"taskfs", "tensorfile", "tree"}, "it sees the servers through an interface"},
	{"internal/fleet/pb", []string{"bufpool"}, "it defines the protocol and acts on none of it"},
	{"internal/proc", []string{"seccomp", "taskfs"}, "it manages processes regardless of what they run"},
	{"internal/transport/http1", []string{
		"transport/socket",
	}, "it implements fast HTTP/1.1 and is independent of models"},
	{"internal/transport/grpcserver", []string{
		"transport/socket",
	}, "it limits what gRPC clients can consume and is independent of models"},
	{"internal/inference/oip", []string{"inference/oip/pb"}, "clients must be able to use the protocol on its own"},
	{"internal/inference/modelconfig", []string{
		"inference/oip/pb",
	}, "validation and serving must interpret a configuration identically"},
	{"internal/inference/modeldir", []string{
		"inference/modelconfig", "inference/onnxfile",
	}, "it reads local files and is independent of the registry"},
	{"internal/inference/onnxfile", []string{"inference/oip"}, "it reads files without ONNX Runtime"},
	{"internal/inference/hub", []string{
		"inference/modelconfig", "inference/modeldir", "inference/onnxfile", "origin",
	}, "it downloads files and is independent of the registry"},
	{"internal/blob/azurestore", []string{"blob"}, "it stores bytes, whatever they mean"},
	{"internal/blob/gcsstore", []string{"blob", "origin"}, "it stores bytes, whatever they mean"},
	{"internal/blob/s3store", []string{"blob"}, "it stores bytes, whatever they mean"},
	{"internal/fleet/dial", []string{"pki"}, "it chooses a server and is independent of the protocol"},
	{"internal/inference/route", []string{"acl", "inference/vision"}, "it lists the routes and serves none"},
	{"internal/inference/openai", []string{
		"inference/oip", "inference/route",
	}, "it translates messages and is independent of routing"},
	{"internal/inference/vision", []string{
		"inference/modelconfig", "inference/oip", "inference/task", "inference/text",
	}, "it describes images and never parses one"},
	{"internal/inference/text", []string{"inference/oip", "inference/tokenizer"}, "texts in, tensors out"},
	{"internal/inference/task", []string{
		"inference/oip", "inference/text", "inference/tokenizer",
	}, "it prepares and interprets runs, and knows neither queues nor HTTP"},
	{"internal/inference/photo", []string{"inference/oip", "inference/vision", "seccomp"}, "files in, tensors out"},
	{"internal/bootstrap", []string{
		"blob", "consul", "fleet/dial", "fleet/pb", "pki", "transport/http1", "vault",
	}, "it serves every role that starts a process, and parses no flags"},
	{"internal/cli/local", []string{"proc"}, "it runs and observes the roles only as processes"},
	{"internal/cli/bench", []string{
		"cli", "cli/plot", "inference/oip", "inference/oip/pb", "inference/vision", "loadtest", "origin",
	}, "it measures as a client does"},

	{"client", []string{"apitype"}, "a client must not link the server"},

	{"scheduler/place/device", []string{"place/constraint"}, "it assigns devices within a node"},
	{"scheduler/place", []string{
		"place/constraint", "place/device", "place/reconcile",
	}, "placement is pure: state in, plan out"},
	{"scheduler", []string{"place"}, "it sees the store and the metrics through interfaces that it declares"},
	{"scheduler/capacity", []string{
		"place", "place/constraint",
	}, "it sees the servers through their HTTP API and a cloud through an interface"},

	{"raftstore/logstore", []string{"datadir"}, "the log depends on neither snapshots nor peers"},
	{"raftstore/snapshot", []string{"datadir"}, "snapshot files need no running server"},
	{"raftstore/transport", []string{"pb"}, "connections depend on neither disks nor membership"},
	{"raftstore", []string{
		"datadir", "logstore", "pb", "snapshot", "transport",
	}, "replication machinery; the rules live in cluster/state"},
	{"raftstore/recovery", []string{
		"datadir", "raftstore", "snapshot",
	}, "it copies the log to a bucket and back, and knows nothing of scheduling"},
	{"raftstore/recovery/asset", []string{"recovery"}, "it sees the keyring and the certificates through functions"},
	{"raftstore/recovery/memcluster", []string{"raftstore"}, "it stands in for a Raft cluster in tests"},

	{"agent/driver", []string{
		"dircache", "disk", "engine", "grant", "helper", "modelproxy",
	}, "a driver starts one task and is independent of the servers"},
	{"agent/artifact", []string{
		"disk", "egress", "grant",
	}, "it downloads into a scratch directory and is independent of tasks"},
	{"agent/network", []string{"egress", "grant"}, "it changes the host's network and is independent of tasks"},
	{"agent/egress", []string{"grant"}, "it checks addresses and is independent of tasks"},
	{"agent/dircache", []string{"disk"}, "it manages directories and is independent of tasks"},
	{"agent/volume", []string{"grant"}, "it manages directories and is independent of tasks"},
	{"agent/store", []string{"driver"}, "it persists state and acts on none of it"},
	{"agent/files", []string{"driver"}, "it sees allocations through an interface"},
	{"agent/node", []string{"gpu", "spot", "store"}, "it is independent of allocations"},
	{"agent/render", []string{"source"}, "it executes one template and is independent of tasks"},
	{"agent/dataset", []string{"dircache", "helper"}, "it fills the cache and is independent of tasks"},
	{"agent/unprivileged", []string{
		"helper", "unprivileged/data", "unprivileged/index", "unprivileged/pyproject",
		"unprivileged/imagefile",
	}, "it knows the agent only by its protocol"},
	{"agent/unprivileged/download", []string{
		"artifact", "egress", "unprivileged/data",
	}, "it knows the agent only by its protocol"},
	{"agent/unprivileged/pyproject", []string{"helper"}, "it knows the agent only by its protocol"},
	{"agent/unprivileged/imagefile", []string{"helper"}, "it knows the agent only by its protocol"},
	{"agent/engine", []string{"helper"}, "it talks to an engine and is independent of tasks"},
	{"agent/pyenv", []string{"dircache", "helper"}, "it sees the task's sandbox through a function"},
	{"agent/hook", []string{
		"artifact", "csi", "dataset", "dircache", "disk", "egress", "pyenv", "render", "source", "driver", "tracking",
		"files", "grant", "helper",
	}, "a hook sees its task through an interface"},
	{"agent/discovery", []string{"egress", "grant", "driver"}, "it sees its allocation through an interface"},
	{"agent/runner", []string{
		"discovery", "disk", "files", "gpu", "hook", "network", "node", "store", "driver",
	}, "it sees the servers through an interface"},
	{"agent", []string{
		"artifact", "csi", "discovery", "egress", "files", "gpu", "grant", "hook", "network", "node", "render", "runner",
		"source", "spot", "store", "driver", "uplink", "volume", "dataset", "dircache", "disk", "pyenv",
	}, "it wires its parts together and knows the servers only by their protocol"},
	{"agent/daemon", []string{"agent", "spot"}, "it connects an agent to its surroundings"},

	{"gateway/routing", []string{"canary"}, "it chooses replicas but never talks to them"},
	{"gateway/fill", []string{"feast", "routing"}, "it turns keys into tensors but never sends them"},
	{"gateway/wire", []string{"routing"}, "it describes messages but never sends them"},
	{"gateway/admission", []string{"auth", "canary", "routing", "share", "wire"}, stageWhy},
	{"gateway/queue", []string{"canary", "routing", "share", "wire"}, stageWhy},
	{"gateway/attempt", []string{"canary", "routing", "wire"}, stageWhy},
	{"gateway/mirror", []string{"canary", "fill", "routing", "share", "wire"}, stageWhy},
	{"gateway/observe", []string{"canary", "routing"}, stageWhy},
	{"gateway", []string{
		"admission", "attempt", "auth", "cache", "feast", "fill", "mirror", "observe", "queue", "record", "routing",
		"share", "wire",
	}, "inference must not depend on the leader or on worker internals"},
	{"gateway/daemon", []string{
		"auth", "cache", "feast", "gateway", "routing",
	}, "it connects a gateway to its surroundings"},

	{"worker", []string{"builtin", "ort"}, "a worker must run without a cluster"},
	{"worker/offline", []string{"worker"}, "it calls a worker as any client does"},

	{"server/jobspec/evaluator", []string{"jobspec"}, "it runs jobspec in a process that can be killed"},
	{"server/api/internal/auth", []string{"identity", "people"}, "it identifies callers and is independent of routes"},
	{"server/api/internal/login", []string{"identity"}, "it verifies users and is independent of routes"},
	{"server/console", []string{"history", "people"}, "it builds pages from records and is independent of routes"},
	{"server/checkpoints", []string{"ownership"}, "it stores files and is independent of routes"},
	{"server/registry", []string{"ownership"}, "it stores files and is independent of routes"},
	{"server/evaluations", []string{"history"}, "it records results and is independent of routes"},
	{"server/planner", []string{"history", "jobspec", "registry"}, "it writes jobs and is independent of routes"},
	{"server/notify", []string{"history"}, "it writes messages from records and is independent of routes"},
	{"server/people", []string{"identity", "notify"}, "it changes teams and is independent of routes"},
	{"server/fleet", []string{"people"}, "it serves nodes and gateways, and is independent of routes"},
	{"server/api/peopleapi", []string{
		"api/internal/access", "api/internal/endpoint", "people",
	}, "it sees the API only through a request"},
	{"server/api/plannerapi", []string{
		"api/internal/access", "api/internal/endpoint", "api/internal/limit", "api/internal/query", "planner",
	}, "it sees the API only through a request"},
	{"server/api/internal/endpoint", []string{
		"api/internal/access", "api/internal/auth", "api/internal/limit", "api/internal/query",
	}, "it defines what a handler sees, and serves nothing"},
	{"server/api/modelapi", []string{
		"api/internal/access", "api/internal/endpoint", "api/internal/limit", "api/internal/query", "evaluations",
		"identity", "jobspec", "mlflow", "planner",
	}, "it sees the API only through a request"},
	{"server/api/checkpointapi", []string{
		"api/internal/access", "api/internal/endpoint", "api/internal/limit", "api/internal/query",
	}, "it sees the API only through a request"},
	{"server/runs", []string{"history", "runs/tfevents"}, "it reads the files of runs and is independent of routes"},
	{"server/api/runapi", []string{
		"api/internal/access", "api/internal/endpoint", "api/internal/limit", "api/internal/query", "history", "runs",
	}, "it sees the API only through a request"},
	{"server/api/consoleapi", []string{
		"api/internal/access", "api/internal/endpoint", "api/internal/limit", "api/internal/query", "console", "history",
	}, "it sees the API only through a request"},
	{"server/api", []string{
		"api/runapi", "runs",
		"api/checkpointapi", "api/consoleapi", "api/modelapi", "api/internal/access", "api/internal/endpoint",
		"api/internal/auth", "api/internal/limit", "api/internal/login", "api/internal/query", "audit", "identity",
		"evaluations", "history", "jobspec", "logsearch", "mlflow", "planner", "api/plannerapi", "registry",
		"api/peopleapi", "people",
	}, "it sees store, scheduler and fleet through interfaces that it declares"},
	{"server", []string{
		"api", "api/consoleapi", "audit", "checkpoints", "cost", "evaluations", "fleet", "history", "identity", "jobspec",
		"jobspec/evaluator", "logsearch", "mlflow", "notify", "ownership", "planner", "registry", "setupsync",
	}, "it wires its parts together"},
	{"server/drill", []string{"identity", "server"}, "it reads a backup as a restored server would"},

	{"cmd/internal/addoncmd", []string{"internal/connect", "internal/explain"}, "it submits ordinary jobs"},
	{"cmd/internal/aws", []string{"internal/firstboot"}, "it implements interfaces that are independent of any cloud"},
	{"cmd/internal/firstboot", []string{"internal/login", "internal/settings"}, "it sets up a host and parses no flags"},
	{"cmd/internal/doctor", []string{"internal/cuda"}, "it checks a host and parses no flags"},
	{"cmd/internal/login", []string{"internal/show"}, "it saves a login, and parses no flags"},
	{"cmd/internal/private", []string{"internal/login"}, "it checks paths, and uploads nothing"},
	{"cmd/internal/project", []string{"internal/private"}, "it chooses files, and uploads none"},
	{"cmd/internal/sendfiles", []string{"internal/private"}, "it sends files through a function"},
	{"cmd/internal/convert", []string{
		"internal/modelfiles", "internal/project",
	}, "it gathers the files of a job, and submits none"},
	{"cmd/internal/connect", []string{"internal/login", "internal/show"}, "it serves every command, and knows none"},
	{"cmd/internal/explain", []string{"internal/attach", "internal/show"}, "it prints, and parses no flags"},
	{"cmd/internal/jobfiles", []string{"internal/explain", "internal/show"}, "it downloads files, and parses no flags"},
	{"cmd/internal/modelfiles", []string{
		"internal/private", "internal/show",
	}, "`rxvision serve` uses it without a cluster"},
	{"cmd/internal/infercmd", []string{
		"internal/connect", "internal/draw", "internal/login", "internal/modelfiles", "internal/sendfiles", "internal/show",
	}, "it calls models, and is independent of jobs"},
	{"cmd/internal/jobcmd", []string{
		"internal/attach", "internal/connect", "internal/explain", "internal/jobfiles", "internal/project", "internal/show",
		"internal/sshproxy",
	}, "it handles any job, and generates none"},
	{"cmd/internal/sshproxy", []string{"internal/attach"}, "it speaks SSH for one task, and is independent of jobs"},
	{"cmd/internal/runcmd", []string{
		"internal/attach", "internal/connect", "internal/convert", "internal/explain", "internal/infercmd",
		"internal/jobcmd", "internal/jobfiles", "internal/modelfiles", "internal/project", "internal/show",
	}, "the model commands build on it"},
	{"cmd/internal/modelcmd", []string{
		"internal/attach", "internal/connect", "internal/convert", "internal/explain", "internal/jobcmd", "internal/login",
		"internal/modelfiles", "internal/project", "internal/runcmd", "internal/show",
	}, "it must build for laptops"},
	{"cmd/internal/teamcmd", []string{
		"internal/connect", "internal/login", "internal/show",
	}, "it must build for laptops"},
	{"cmd/internal/recoverycmd", []string{
		"internal/connect", "internal/show", "internal/tlscmd",
	}, "it is independent of the commands for jobs and models"},
	{"cmd/rxvision", []string{
		"internal/addoncmd",
		"internal/aws", "internal/connect", "internal/cuda", "internal/doctor", "internal/explain", "internal/firstboot",
		"internal/importer", "internal/infercmd", "internal/jobcmd", "internal/login", "internal/modelcmd",
		"internal/modelfiles", "internal/recoverycmd", "internal/runcmd", "internal/settings", "internal/show",
		"internal/teamcmd", "internal/tlscmd",
	}, "it parses flags and prints; nothing imports it"},

	{"test/rxlab", []string{"sim", "swarm"}, "it simulates and measures every part; nothing imports it"},
}

const stageWhy = "a stage knows only its own input, and neither another stage nor package gateway"

// shared lists the packages that any package in internal may import.
var shared = []string{
	"internal/atomicfile", "internal/errtext", "internal/lru", "internal/protowalk", "internal/sleep",
	"internal/smallyaml",
	"internal/direct", "internal/telemetry/metric",
}

// stateMachine lists the packages that only servers need.
var stateMachine = []string{"cluster/state", "cluster/state/internal/engine"}

// tenantParsers lists the packages that read a tenant's files or servers. On a node, they run only without privileges.
var tenantParsers = []string{"agent/unprivileged", "internal/checkpoint", "internal/tensorfile", "internal/tree"}

// unlinked lists, for each program or library, the packages that it must not import, even indirectly. That
// includes the packages below them.
var unlinked = []struct {
	pkg   string
	never []string
	why   string
}{
	{"worker", []string{"cluster"}, "a worker must run without a cluster"},
	{"raftstore", []string{"internal/panics"}, "a server must never skip a command"},
	{"agent", stateMachine, "only servers hold the state; an agent receives records"},
	{"agent/daemon", tenantParsers, "the root agent must leave a tenant's files and servers to a helper"},
	{"gateway", stateMachine, "only servers hold the state; a gateway receives records"},
	{"client", stateMachine, "a client needs only the records"},
	{"internal/inference/oip", []string{"cluster"}, "clients must be able to use the protocol on its own"},
	{"internal/loadtest", []string{"internal/transport/http1"}, "it must not share code with what it measures"},
}

// fence restricts a library to the listed packages. lib is an import path prefix, and the longest match wins.
type fence struct {
	lib string
	in  []string
	why string
}

const sdkWhy = "the tests of every importer would link a cloud's SDK"

var fences = []fence{
	{"github.com/hashicorp/raft", []string{
		"raftstore", "raftstore/logstore", "raftstore/snapshot", "raftstore/transport",
	}, "replication is an implementation detail of Store"},
	{"github.com/hashicorp/raft-wal", []string{"raftstore/logstore"}, "replication is an implementation detail of Store"},
	{"github.com/hashicorp/raft-autopilot", []string{"raftstore"}, "replication is an implementation detail of Store"},
	{"github.com/NVIDIA/go-nvml", []string{"agent/gpu"}, "the tree must build and run without a GPU"},
	{"github.com/yalue/onnxruntime_go", []string{"worker/ort"}, "it needs cgo and holds process-wide state"},
	{
		"github.com/hashicorp/cronexpr",
		[]string{"internal/cron"},
		"it may panic and is not safe for concurrent use; cron guards against both",
	},
	{"github.com/hashicorp/nomad", nil, "only api and jobspec2 are libraries; the rest of that module is Nomad itself"},
	{
		"github.com/hashicorp/nomad/api",
		[]string{
			"server/jobspec", "server/api", "client", "cmd/internal/addoncmd", "cmd/internal/explain",
			"cmd/internal/importer", "cmd/internal/jobcmd", "cmd/internal/jobfiles", "cmd/rxvision",
		},
		"Nomad's types belong at the API boundary, not in the domain model",
	},
	{"github.com/hashicorp/nomad/jobspec2", []string{"server/jobspec"}, "one package parses job files"},
	{
		"github.com/hashicorp/hcl",
		[]string{"server/jobspec", "internal/acl", "internal/interpolate", "server/planner", "cmd/internal/settings"},
		"HCL is only for job files, policies and configuration",
	},
	{"github.com/containernetworking", []string{"agent/network"}, "only one package changes the host's network"},
	{"github.com/vishvananda", []string{"agent/network"}, "only one package changes the host's network"},
	{"github.com/hashicorp/consul", []string{"internal/consul"}, "the platform runs without Consul"},
	{"github.com/hashicorp/vault", []string{"internal/vault"}, "the platform runs without Vault"},
	{"github.com/hashicorp/consul-template", []string{"agent/render"}, "templates run only in a limited process"},
	{"github.com/aws", []string{
		"cmd/internal/aws", "internal/blob/s3store", "agent/unprivileged/download",
	}, "the platform runs without AWS"},
	{"github.com/Azure", []string{"internal/blob/azurestore"}, sdkWhy},
	{"gocloud.dev/blob/azureblob", []string{"internal/blob/azurestore"}, sdkWhy},
	{"gocloud.dev/blob/s3blob", []string{"internal/blob/s3store"}, sdkWhy},
	{"golang.org/x/oauth2/google", []string{"internal/blob/gcsstore"}, sdkWhy},
	{module + "internal/blob/azurestore", []string{"cmd/rxvision"}, sdkWhy},
	{module + "internal/blob/gcsstore", []string{"cmd/rxvision"}, sdkWhy},
	{module + "internal/blob/s3store", []string{"cmd/rxvision", "agent/unprivileged/download", "worker/offline"}, sdkWhy},
	{module + "agent/unprivileged/download", []string{"cmd/rxvision"}, sdkWhy},
	{module + "cmd/internal/aws", []string{"cmd/rxvision"}, sdkWhy},
	{module + "worker/offline", []string{"cmd/rxvision"}, sdkWhy},
	{"github.com/parquet-go", []string{"worker/offline"}, "only a worker's sandbox parses a tenant's tables"},
	{"github.com/pkg/sftp", []string{"agent/guest"}, "only a process in the sandbox serves a run's files"},
	{"github.com/jackc", []string{"gateway/feast"}, "the platform keeps its own state in Raft"},
	{"go.opentelemetry.io", []string{"internal/telemetry/tracing"}, "only one package exports traces"},
	{
		"github.com/spf13",
		[]string{
			"cmd/rxvision", "cmd/internal/connect", "cmd/internal/infercmd", "cmd/internal/jobcmd",
			"cmd/internal/modelcmd", "cmd/internal/modelfiles", "cmd/internal/recoverycmd", "cmd/internal/runcmd",
			"cmd/internal/settings", "cmd/internal/tlscmd", "test/rxlab", "internal/cli", "internal/cli/bench",
			"cmd/internal/addoncmd", "cmd/internal/teamcmd",
		},
		"flags belong to the commands; other packages take plain structs",
	},
	{"github.com/hashicorp/go-getter", []string{
		"agent/artifact", "agent/unprivileged/download",
	}, "the agent only splits an address with it"},
	{
		"os/exec",
		// The download process, which proc starts, runs git. Commands, but not servers, run PostgreSQL's programs.
		// First boot runs systemctl and formats a volume. The dev command installs MLflow with pip. A run asks git.
		// An agent that is stopping asks systemctl why, which must work on a full disk.
		// A guest is already inside a task's tree.
		[]string{
			"agent/network", // runs nft and iptables, also on a full disk
			"internal/proc", "agent/unprivileged/download", "raftstore/recovery/asset", "cmd/internal/firstboot",
			"internal/inference/photo", "internal/cli/local", "cmd/internal/project", "agent/daemon",
			"agent/guest",
		},
		"only proc starts process trees, so that each can be limited, recovered and stopped",
	},
	{"C", []string{"agent/gpu", "worker/ort", "internal/inference/photo"}, "cgo is kept to the libraries that need it"},
}

// Pure packages must produce the same result on every server and in every replay. They may not use the clock,
// randomness, goroutines, I/O or logging.
var (
	pure = []string{
		"cluster", "cluster/internal/codec", "cluster/internal/sorted", "cluster/state", "cluster/state/internal/engine",
		"scheduler/place", "scheduler/place/constraint", "scheduler/place/device", "scheduler/place/reconcile",
		"internal/errtext",
	}
	impureLibs  = []string{"crypto/rand", "log", "math/rand", "net", "os", "runtime", "syscall", "testing"}
	impureTimes = []string{"After", "AfterFunc", "NewTicker", "NewTimer", "Now", "Since", "Sleep", "Tick", "Until"}
)

const pureWhy = "a log entry must produce the same state on every server, and plans must be reproducible"

// folder returns the top-level folder of a package.
func folder(pkg string) string {
	top, _, _ := strings.Cut(pkg, "/")
	return top
}

// layer returns the index in layers of a package's folder, or -1.
func layer(pkg string) int {
	return slices.IndexFunc(layers, func(l []string) bool { return slices.Contains(l, folder(pkg)) })
}

// isHelper reports whether pkg is a test helper package, such as worker/ort/onnxtest. Only tests import helpers, which
// need no row and may use any library. Despite its name, loadtest is not a helper.
func isHelper(pkg string) bool { return pkg != "internal/loadtest" && strings.HasSuffix(pkg, "test") }

// productFiles returns the files that are neither tests nor test helpers.
func productFiles(t *testing.T) []file {
	return slices.DeleteFunc(sources(t), func(f file) bool { return f.test || isHelper(f.pkg) })
}

// localImports returns the packages of this module that f imports.
func (f file) localImports() (pkgs []string) {
	for _, p := range f.imports() {
		if pkg, ok := strings.CutPrefix(p, module); ok {
			pkgs = append(pkgs, pkg)
		}
	}
	return pkgs
}

func TestLayers(t *testing.T) {
	for _, f := range productFiles(t) {
		for _, dep := range f.localImports() {
			switch {
			case isHelper(dep):
				t.Errorf("%s imports %s: only tests may import a test helper", f.path, dep)
			case folder(dep) != folder(f.pkg) && layer(dep) >= layer(f.pkg):
				t.Errorf("%s imports %s: a folder imports only from the layers below it", f.path, dep)
			}
		}
	}
}

func TestRulesInsideFolders(t *testing.T) {
	unused := map[string]bool{}
	byPackage := map[string]rule{}
	for _, r := range rules {
		byPackage[r.pkg] = r
		for _, dep := range r.may {
			unused[r.pkg+" to import "+dep] = true
		}
	}

	for _, f := range productFiles(t) {
		r, ok := byPackage[f.pkg]
		if !ok {
			r.why = "it has no row in test/repo/deps_test.go"
		}
		for _, dep := range f.localImports() {
			if folder(dep) != folder(f.pkg) || slices.Contains(shared, dep) {
				continue
			}
			name := strings.TrimPrefix(dep, folder(dep)+"/")
			delete(unused, f.pkg+" to import "+name)
			if !slices.Contains(r.may, name) {
				t.Errorf("%s imports %s\n\tfrom its own folder, %s may import %s: %s",
					f.path, dep, f.pkg, list(r.may), r.why)
			}
		}
	}

	for permission := range unused {
		t.Errorf("a rule allows %s, which it does not do: remove the entry", permission)
	}
}

// TestEndToEndTestsAreBlackBoxes checks that test/e2e uses only what a client could use.
func TestEndToEndTestsAreBlackBoxes(t *testing.T) {
	allowed := []string{
		"client", "client/apitype", "internal/inference/oip", "internal/inference/oip/pb", "internal/telemetry/metric",
	}
	for _, f := range sources(t) {
		for _, dep := range f.localImports() {
			if f.pkg == "test/e2e" && !isHelper(dep) && !slices.Contains(allowed, dep) {
				t.Errorf("%s imports %s: it may import only test helpers and %s", f.path, dep, list(allowed))
			}
		}
	}
}

func TestUnlinkedPackages(t *testing.T) {
	files := productFiles(t)
	for _, u := range unlinked {
		importer := map[string]string{} // maps each reached package to one file that imports it
		var visit func(pkg string)
		visit = func(pkg string) {
			for _, f := range files {
				for _, dep := range f.localImports() {
					if f.pkg == pkg && importer[dep] == "" {
						importer[dep] = f.path
						visit(dep)
					}
				}
			}
		}
		visit(u.pkg)

		for _, pkg := range append([]string{u.pkg}, u.never...) {
			if !slices.ContainsFunc(files, func(f file) bool { return f.pkg == pkg }) {
				t.Errorf("the table names %s, which does not exist", pkg)
			}
		}
		for _, pkg := range u.never {
			for linked, by := range importer {
				if strings.HasPrefix(linked+"/", pkg+"/") {
					t.Errorf("%s links %s into %s: %s", by, linked, u.pkg, u.why)
				}
			}
		}
	}
}

// TestLaptopClientIsPortable checks the imports of the client for laptops. `make test-run` builds and runs it.
func TestLaptopClientIsPortable(t *testing.T) {
	rxtest.NoCache()
	list := exec.Command("go", "list", "-tags", "laptop", "-deps", module+"cmd/rxvision")
	list.Env = append(os.Environ(), "GOOS=darwin", "CGO_ENABLED=0")
	out, err := list.CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	for _, pkg := range []string{"internal/proc", "internal/bootstrap", "agent/driver", "raftstore", "worker/ort"} {
		if slices.Contains(strings.Fields(string(out)), module+pkg) {
			t.Errorf("the client links %s: start the file that imports it with //go:build !laptop", pkg)
		}
	}
}

// fenceOf returns the fence that matches the longest prefix of the import path, or nil.
func fenceOf(imported string) (best *fence) {
	for i, f := range fences {
		matches := imported == f.lib || strings.HasPrefix(imported, f.lib+"/")
		if matches && (best == nil || len(f.lib) > len(best.lib)) {
			best = &fences[i]
		}
	}
	return best
}

func TestFences(t *testing.T) {
	for _, f := range productFiles(t) {
		for _, p := range f.imports() {
			if fence := fenceOf(p); fence != nil && !slices.Contains(fence.in, f.pkg) {
				t.Errorf("%s imports %s\n\tonly %s may import it: %s", f.path, p, list(fence.in), fence.why)
			}
		}
	}
}

func TestPurePackages(t *testing.T) {
	for _, f := range sources(t) {
		if f.test || !slices.Contains(pure, f.pkg) {
			continue
		}
		for _, dep := range f.localImports() {
			if !slices.Contains(pure, dep) {
				t.Errorf("%s imports %s, which is not pure: %s", f.path, dep, pureWhy)
			}
		}
		for _, p := range f.imports() {
			if f.pkg == "cluster" && p == "net/url" {
				continue // for the escapes in a Location, which are only text
			}
			for _, lib := range impureLibs {
				if p == lib || strings.HasPrefix(p, lib+"/") {
					t.Errorf("%s imports %s: %s", f.path, p, pureWhy)
				}
			}
		}
		ast.Inspect(f.syntax, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.GoStmt:
				t.Errorf("%s starts a goroutine: %s", f.set.Position(n.Pos()), pureWhy)
			case *ast.SelectorExpr:
				if x, ok := n.X.(*ast.Ident); ok && x.Name == "time" && slices.Contains(impureTimes, n.Sel.Name) {
					t.Errorf("%s uses time.%s: %s; pass the time in the command", f.set.Position(n.Pos()), n.Sel.Name, pureWhy)
				}
			}
			return true
		})
	}
}

func list(names []string) string {
	if len(names) == 0 {
		return "no package"
	}
	return strings.Join(names, ", ")
}
