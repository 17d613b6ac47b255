package driver

import (
	"encoding/json"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

func exampleNode() *cluster.Node {
	return &cluster.Node{
		ID: "n-1", Name: "here", Datacenter: "dc1", NodePool: "default", NodeClass: "big",
		Attributes: map[string]string{"kernel.name": "linux"}, Meta: map[string]string{"rack": "r7"},
	}
}

func exampleAlloc(taskName string) *cluster.Allocation {
	return &cluster.Allocation{
		ID: "0f43382e-67e5-efac-7b92-e754dc4a5431", Name: "web.g[3]", Namespace: "default", JobID: "web", TaskGroup: "g",
		AllocatedResources: &cluster.AllocatedResources{
			Tasks: map[string]*cluster.AllocatedTaskResources{taskName: {
				Cpu: cluster.AllocatedCPU{CpuShares: 250}, Memory: cluster.AllocatedMemory{MemoryMB: 128, MemoryMaxMB: 256},
			}},
			Shared: cluster.AllocatedSharedResources{
				Ports: []cluster.PortMapping{{Label: "http-api", Value: 20123, HostIP: "127.0.0.1"}},
			},
		},
	}
}

func exampleJob(t *cluster.Task) *cluster.Job {
	return &cluster.Job{
		ID: "web", Name: "web", Namespace: "default", Meta: map[string]string{"owner": "job", "Tier": "job"},
		TaskGroups: []*cluster.TaskGroup{{Name: "g", Meta: map[string]string{"Tier": "group"}, Tasks: []*cluster.Task{t}}},
	}
}

// allocUser returns the ID of the allocation's dedicated user, or 0 if the tests cannot switch users.
func allocUser() int {
	if os.Geteuid() != 0 {
		return 0
	}
	return 81234
}

func ownerOf(spec *cluster.Task) Owner {
	if id := allocUser(); id != 0 && (spec.Driver == DriverExec || spec.Driver == DriverONNX) {
		return Owner{id, id}
	}
	return AgentUser
}

func exampleEnv(t testing.TB, spec *cluster.Task) (*Env, Dir) {
	t.Helper()
	alloc := AllocDir(t.TempDir())
	dir := alloc.Task(spec.Name)
	if err := alloc.Build(allocUser()); err != nil {
		t.Fatal(err)
	}
	if err := dir.Build(ownerOf(spec)); err != nil {
		t.Fatal(err)
	}
	return NewEnv(exampleNode(), "global", exampleJob(spec), exampleAlloc(spec.Name), spec, dir), dir
}

func TestEnvironmentMatchesNomad(t *testing.T) {
	t.Setenv("RXVISION_TOKEN", "secret")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	t.Setenv("LANG", "C.UTF-8")
	spec := &cluster.Task{
		Name: "t", Meta: map[string]string{"who": "${node.unique.name}"},
		Env: map[string]string{
			"URL": "http://${NOMAD_ADDR_http_api}/${meta.rack}", "K": `${attr.kernel.name} ${env["NOMAD_TASK_NAME"]}`,
			"UNKNOWN": "${nosuch.thing}", "bad-name": "x", "CUDA_VISIBLE_DEVICES": "0,1,2",
		},
	}
	e, dir := exampleEnv(t, spec)
	for name, want := range map[string]string{
		"NOMAD_ALLOC_ID": "0f43382e-67e5-efac-7b92-e754dc4a5431", "NOMAD_SHORT_ALLOC_ID": "0f43382e",
		"NOMAD_ALLOC_NAME": "web.g[3]", "NOMAD_ALLOC_INDEX": "3", "NOMAD_JOB_ID": "web", "NOMAD_JOB_NAME": "web",
		"NOMAD_GROUP_NAME": "g", "NOMAD_TASK_NAME": "t", "NOMAD_DC": "dc1", "NOMAD_REGION": "global",
		"NOMAD_NAMESPACE": "default",
		"NOMAD_CPU_LIMIT": "250", "NOMAD_MEMORY_LIMIT": "128", "NOMAD_MEMORY_MAX_LIMIT": "256",
		"NOMAD_TASK_DIR": dir.Local(), "NOMAD_SECRETS_DIR": dir.Secrets(), "NOMAD_ALLOC_DIR": dir.Shared(),
		"NOMAD_PORT_http_api": "20123", "NOMAD_HOST_PORT_http_api": "20123", "NOMAD_IP_http_api": "127.0.0.1",
		"NOMAD_ADDR_http_api": "127.0.0.1:20123",
		"NOMAD_META_owner":    "job", "NOMAD_META_OWNER": "job", "NOMAD_META_TIER": "group", "NOMAD_META_WHO": "here",
		"URL": "http://127.0.0.1:20123/r7", "K": "linux t", "UNKNOWN": "${nosuch.thing}", "bad-name": "x",
		"LANG":                 "C.UTF-8",
		"CUDA_VISIBLE_DEVICES": "-1", "NVIDIA_VISIBLE_DEVICES": "none",
	} {
		if got, _ := e.Get(name); got != want {
			t.Errorf("%s = %q, want %q", name, got, want)
		}
	}
	if i := slices.IndexFunc(e.List(), func(kv string) bool { return strings.HasSuffix(kv, "=secret") }); i >= 0 {
		t.Errorf("the agent's environment leaked into the task: %s", e.List()[i])
	}
}

// The task's own directory is too deep for the sockets that programs create in TMPDIR.
func TestRawExecHasNoTMPDIR(t *testing.T) {
	e, _ := exampleEnv(t, &cluster.Task{Name: "t", Driver: DriverRawExec})
	if got, set := e.Get("TMPDIR"); set {
		t.Errorf("TMPDIR = %q, want none", got)
	}
}

func TestTaskSeesItsOwnDevicesOnly(t *testing.T) {
	spec := &cluster.Task{Name: "t", Env: map[string]string{"CUDA_VISIBLE_DEVICES": "all"}}
	alloc := exampleAlloc("t")
	alloc.AllocatedResources.Tasks["t"].Devices = []*cluster.AllocatedDevice{
		{Vendor: "nvidia", Type: "gpu", Name: "H100", DeviceIDs: []string{"GPU-a", "GPU-b"}},
	}
	e := NewEnv(exampleNode(), "global", exampleJob(spec), alloc, spec, AllocDir("/x").Task("t"))
	e.Add(map[string]string{"NVIDIA_VISIBLE_DEVICES": "all"})
	for _, name := range []string{"CUDA_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES"} {
		if got, _ := e.Get(name); got != "GPU-a,GPU-b" {
			t.Errorf("%s = %q", name, got)
		}
	}
}

// TestGPUShareVariables checks that a GPU share is passed in the variables of NVIDIA's Multi-Process Service, and that
// the job cannot override them.
func TestGPUShareVariables(t *testing.T) {
	spec := &cluster.Task{Name: "t", Env: map[string]string{"CUDA_MPS_ACTIVE_THREAD_PERCENTAGE": "100"}}
	alloc := exampleAlloc("t")
	alloc.AllocatedResources.Tasks["t"].Devices = []*cluster.AllocatedDevice{
		{Vendor: "nvidia", Type: "gpu", Name: "H100", DeviceIDs: []string{"GPU-a"}, Milli: 255, MiB: 4096},
	}
	e := NewEnv(exampleNode(), "global", exampleJob(spec), alloc, spec, AllocDir("/x").Task("t"))
	e.Add(map[string]string{"RX_GPU_MIB": "80000", "CUDA_MPS_PINNED_DEVICE_MEM_LIMIT": "0=80000M"})
	for name, want := range map[string]string{
		"CUDA_VISIBLE_DEVICES": "GPU-a", "RX_GPU_MILLI": "255", "RX_GPU_MIB": "4096",
		"CUDA_MPS_ACTIVE_THREAD_PERCENTAGE": "25", "CUDA_MPS_PINNED_DEVICE_MEM_LIMIT": "0=4096M",
	} {
		if got, _ := e.Get(name); got != want {
			t.Errorf("%s = %q, want %q", name, got, want)
		}
	}
}

func TestDecodeExpandsAndIsStrict(t *testing.T) {
	e, _ := exampleEnv(t, &cluster.Task{Name: "t"})
	var c commandConfig
	config := `{"command":"/bin/${attr.kernel.name}","args":["-p","${NOMAD_PORT_http_api}"]}`
	err := e.Decode(t.Context(), json.RawMessage(config), &c)
	if err != nil {
		t.Fatal(err)
	}
	if c.Command != "/bin/linux" || !slices.Equal(c.Args, []string{"-p", "20123"}) {
		t.Errorf("got %+v", c)
	}
	err = e.Decode(t.Context(), json.RawMessage(`{"comand":"x"}`), &c)
	if err == nil || !strings.Contains(err.Error(), "comand") {
		t.Errorf("unknown key: %v", err)
	}
}

func TestEnvBlockSeesLaterVariables(t *testing.T) {
	e, _ := exampleEnv(t, &cluster.Task{Name: "t", Env: map[string]string{"A": "${VAULT_TOKEN} ${RENDERED}"}})
	e.AddSecrets(map[string]string{"VAULT_TOKEN": "token"})
	e.Override(map[string]string{"RENDERED": "x"})
	if got, _ := e.Get("A"); got != "token ${RENDERED}" {
		t.Errorf("A = %q, want only the token filled in", got)
	}
}

func TestExpansionIsBounded(t *testing.T) {
	env := map[string]string{"A": strings.Repeat("x", 1<<20), "B": strings.Repeat("${A}", 17)}
	if e, _ := exampleEnv(t, &cluster.Task{Name: "t", Env: env}); e.Err() == nil {
		t.Error("17 MiB were substituted without an error")
	}
}

// TestDecodeKeepsOlderJobs checks a string that release 0.1.0 accepted, although it is not a valid template.
func TestDecodeKeepsOlderJobs(t *testing.T) {
	e, _ := exampleEnv(t, &cluster.Task{Name: "t"})
	var c commandConfig
	err := e.Decode(t.Context(), json.RawMessage(`{"command":"${NOMAD_DC} ${A:-b}"}`), &c)
	if err != nil || c.Command != "dc1 ${A:-b}" {
		t.Errorf("got %q, %v", c.Command, err)
	}
}

func TestNomadLabels(t *testing.T) {
	const alloc, namespace = "com.hashicorp.nomad.alloc_id", "com.hashicorp.nomad.namespace"
	task := &cluster.Task{Name: "t"}
	c := &Config{Job: exampleJob(task), Alloc: exampleAlloc("t"), Task: task}
	x := &containerDriver{d: &Drivers{}}
	labels := map[string]string{alloc: "forged", namespace: "forged"}
	if x.addNomadLabels(labels, c); labels[alloc] != c.Alloc.ID || labels[namespace] != "default" {
		t.Errorf("got %v, want the allocation's own ID and namespace", labels)
	}
	x.d.opts.SharedHost = true
	labels = map[string]string{alloc: "forged"}
	if x.addNomadLabels(labels, c); len(labels) > 0 {
		t.Errorf("got %v on a shared host, want none", labels)
	}
}

func TestNamesAndSignals(t *testing.T) {
	for _, bad := range []string{"", ".", "..", "alloc", "a/b", "a\\b", "a\nb", strings.Repeat("x", 129)} {
		if CheckName(bad) == nil {
			t.Errorf("task name %q was accepted", bad)
		}
	}
	for rel, want := range map[string]bool{
		"t/secrets/x": true, "t/secrets": true, "t/local/secrets": false, "alloc/secrets": false, "secrets": false,
		"t/.bash_history": true, "t/local/.home/.netrc": true, "t/local/.env": false, "alloc/.x": false,
	} {
		if SecretsPath(rel) != want {
			t.Errorf("SecretsPath(%q) = %v", rel, !want)
		}
	}
	for name, want := range map[string]string{"hup": "hangup", "SIGUSR1": "user defined signal 1", "": "interrupt"} {
		if s, err := ParseSignal(name, 2); err != nil || s.String() != want {
			t.Errorf("%q: %v %v", name, s, err)
		}
	}
	if _, err := ParseSignal("SIGNOPE", 2); err == nil {
		t.Error("ParseSignal(SIGNOPE) succeeded, want an error")
	}
	if s, _ := StopSignal(&cluster.Task{Driver: DriverONNX}, State{}); s.String() != "terminated" {
		t.Errorf("got stop signal %v for workers, want SIGTERM", s)
	}
}

// TestEnvironmentOfADispatchedJob checks that the parent job's ID is set and that omitted optional meta keys are
// empty.
func TestEnvironmentOfADispatchedJob(t *testing.T) {
	spec := &cluster.Task{Name: "t"}
	job := exampleJob(spec)
	job.ParentID = "par"
	job.Dispatched = true
	job.ParameterizedJob = &cluster.ParameterizedJobConfig{MetaOptional: []string{"note", "owner"}}
	e := NewEnv(exampleNode(), "global", job, exampleAlloc("t"), spec, AllocDir("/x").Task("t"))
	for name, want := range map[string]string{
		"NOMAD_JOB_PARENT_ID": "par", "NOMAD_META_note": "", "NOMAD_META_NOTE": "", "NOMAD_META_owner": "job",
	} {
		if got, ok := e.Get(name); got != want || !ok {
			t.Errorf("%s = %q, %v, want %q", name, got, ok, want)
		}
	}
	job.Dispatched = false
	_, ok := NewEnv(exampleNode(), "global", job, exampleAlloc("t"), spec, AllocDir("/x").Task("t")).Get(
		"NOMAD_META_note")
	if ok {
		t.Error("an optional meta key is set for a job that was not dispatched")
	}
}
