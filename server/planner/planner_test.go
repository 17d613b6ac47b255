package planner

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/scheduler"
	"github.com/rxvision/rxvision/server/checkpoints/checkpointtest"
	"github.com/rxvision/rxvision/server/evaluations"
	"github.com/rxvision/rxvision/server/jobspec"
)

// A region has the model m, an uploaded folder, and a node with 16 GiB, 4 cores and two A100s of 40 GiB.
type region struct {
	*checkpointtest.Region
	t       *testing.T
	planner *Planner
	caller  Caller
	folder  string
}

func parse(hcl string) (*cluster.Job, error) {
	parsed, _, err := jobspec.Parse("job.hcl", []byte(hcl), jobspec.ParseOptions{})
	if err != nil {
		return nil, err
	}
	j, _, err := jobspec.FromAPI(parsed, jobspec.Options{Drivers: jobspec.Drivers()})
	return j, err
}

func (*region) WhatIf(ctx context.Context, snap *state.Snapshot, j *cluster.Job) (*cluster.Explanation, error) {
	return new(scheduler.DryRuns).WhatIf(ctx, snap, j, cluster.TimeOf(time.Now()))
}

func newRegion(t *testing.T) *region {
	r := &region{Region: checkpointtest.New(t, 1), t: t}
	r.planner = &Planner{Store: r, Trees: r.Service, Scheduler: r, Parse: parse}
	r.caller = Caller{Namespace: "default", ACL: acl.All, Admit: func(*cluster.Job) ([]string, error) { return nil, nil }}
	r.upload("weights")

	healthy := &cluster.DriverInfo{Detected: true, Healthy: true}
	r.MustApply(&state.RegisterNode{Node: &cluster.Node{
		ID: uuid.NewString(), Name: "gpu", Datacenter: "dc1", NodePool: "default", Status: cluster.NodeStatusReady,
		Attributes: map[string]string{cluster.AttrFeatureLevel: cluster.CurrentFeatureLevel()},
		Drivers:    map[string]*cluster.DriverInfo{"exec": healthy, "onnx": healthy, "podman": healthy},
		NodeResources: &cluster.NodeResources{
			Cpu:    cluster.NodeCPU{CpuShares: 8000, TotalCpuCores: 4, ReservableCpuCores: []uint16{0, 1, 2, 3}},
			Memory: cluster.NodeMemory{MemoryMB: 16 << 10}, Disk: cluster.NodeDisk{DiskMB: 1 << 20},
			Networks: []*cluster.NetworkResource{{Mode: "host", IP: "10.0.0.1"}}, MinDynamicPort: 20000, MaxDynamicPort: 21000,
			Devices: []*cluster.NodeDeviceResource{{
				Vendor: "nvidia", Type: "gpu", Name: "NVIDIA A100-SXM4-40GB",
				Attributes: map[string]*cluster.Attribute{"memory": {Int: new(int64(40 << 10)), Unit: "MiB"}},
				Instances:  []*cluster.NodeDevice{{ID: "a", Healthy: true}, {ID: "b", Healthy: true}},
			}},
		},
	}})
	r.MustApply(&state.CreateModelVersion{Namespace: "default", Version: &cluster.ModelVersion{
		Model: "m", Digest: fmt.Sprintf("sha256:%064x", 1), Properties: map[string]string{modelconfig.MemoryProperty: "200"},
	}})
	r.MustApply(&state.SetAlias{Model: "m", Alias: "production", Version: 1})
	return r
}

func (r *region) upload(text string) {
	var err error
	r.folder, err = r.Service.StoreFolder(r.t.Context(), "default", "f", fstest.MapFS{"a": {Data: []byte(text)}})
	rxtest.Must(r.t, err)
}

// ask sends the fields of a request in JSON, in which FOLDER stands for the uploaded folder.
func (r *region) ask(purpose Purpose, fields string) (*apitype.JobPlan, error) {
	var req apitype.JobRequest
	rxtest.Must(r.t, json.Unmarshal([]byte("{"+strings.ReplaceAll(fields, "FOLDER", r.folder)+"}"), &req))
	plan, err := r.planner.Plan(r.t.Context(), r.caller, &req, purpose)
	if err != nil {
		return nil, err
	}
	return plan.Carry(r.t.Context())
}

func (r *region) submit(fields string) *apitype.JobPlan {
	r.t.Helper()
	plan, err := r.ask(ToSubmit, fields)
	rxtest.Must(r.t, err)
	return plan
}

func (r *region) job(id string) *cluster.Job {
	return r.State().Snapshot().Job(nil, cluster.JobKey{Namespace: "default", ID: id})
}

func wantText(t *testing.T, got any, want string) {
	t.Helper()
	if !strings.Contains(strings.Join(strings.Fields(fmt.Sprint(got)), " "), want) {
		t.Errorf("got %v, want %q", got, want)
	}
}

// The starts of valid requests, which lack their closing brace.
const (
	aRun          = `"Run": {"Command": ["echo", "{a}"], "Code": "FOLDER"`
	aBatch        = `"Batch": {"Model": "m", "Input": "FOLDER"`
	aDeployment   = `"Deploy": {"Model": "m"`
	anEvaluation  = `"Evaluate": {"Model": "m", "Data": "s3://b/p"`
	aQuantization = `"Optimize": {"Model": "m", "Data": "s3://b/p", "Tolerance": 0.01`
	aConversion   = `"Convert": {"Model": "m", "Kind": "timm", "Weights": "FOLDER"`
)

func TestAllKindsTakeTheSameResources(t *testing.T) {
	r := newRegion(t)
	for resources, fits := range map[string]bool{
		`"GPUs": 2, "GPUModel": "a100", "GPUMemoryMiB": 40960, "Cores": 4, "MemoryMiB": 16000, "Spot": true`: true,
		`"GPUs": 0.5, "GPUModel": "A100"`:  true,
		`"GPUs": 0.5, "GPUModel": "A10"`:   false,
		`"GPUs": 1, "GPUMemoryMiB": 40961`: false,

		`"GPUs": 3`: false, `"Cores": 5`: false, `"CPU": 9000`: false, `"MemoryMiB": 20000`: false, `"NodePool": "x"`: false,
	} {
		for _, kind := range []string{aRun, aBatch, aDeployment, anEvaluation} {
			request := kind + `}, "Resources": {` + resources + "}"
			t.Run(request, func(t *testing.T) {
				plan, err := r.ask(ToCheck, request)
				rxtest.Must(t, err)
				if (plan.Unfit == nil) != fits {
					t.Fatalf("got %v, want fits = %t", plan.Unfit, fits)
				}
				if fits {
					return
				}

				_, err = r.ask(ToSubmit, request)
				wantText(t, err, "add --queue")
				if plan, err = r.ask(ToCheck, request+`, "Queue": true`); err != nil || plan.Unfit != nil {
					t.Errorf("with Queue: got %+v, %v", plan, err)
				}
			})
		}
	}
}

func TestJobFilesAndRefusals(t *testing.T) {
	r := newRegion(t)
	long := strings.Repeat("x", 20_000)
	for _, tc := range []struct{ request, want string }{
		{aRun + `, "Image": "i"`, `driver = "podman"`},
		{aRun + `, "Listens": true`, `mode = "bridge"`},
		{aRun + `}, "Resources": {"Spot": true`, `rx_spot = "allow"`},
		{aRun + `}, "Resources": {"GPUs": 1.5`, "--gpus 1.5: use a share"},
		{aRun + `}, "Resources": {"GPUModel": "T4"`, "add --gpus"},
		{aRun + `}, "Resources": {"Cores": 1, "CPU": 1`, "--cores and --cpu"},
		{aRun + `}, "Resources": {"MemoryMiB": -1`, "--memory: "},
		{aRun + `}, "Resources": {"GPUs": 1, "GPUMemoryMiB": 24`, "add a unit"},
		{aRun + `, "Priority": 500`, "--priority: "},
		{aRun + `, "Scratch": ["../up"]`, "--scratch: "},
		{aRun + `, "Secrets": ["missing"]`, "no variable"},
		{aRun + `, "Env": {"A = 1\nB": ""}`, "--env"},
		{aRun + `, "Image": "i", "Requirements": "r.txt"`, "--requirements does not apply to --image"},
		{aRun + `, "Data": [{"Name": "../../up"}]`, "cannot be the folder's path"},
		{aRun + `, "Data": [{"Name": "a/../../b"}]`, "cannot be the folder's path"},
		{aRun + `, "Data": [{"Name": "../work/a"}]`, "../work is reserved"},
		{aRun + `, "Data": [{"Name": "../a/b", "Source": "job/a"}]`, `rx_data = "../a/b=job/a"`},
		{aRun + `, "Mounts": [{"Path": "a/b", "Volume": "v", "Folder": "c"}]`, `rx_links = "a/b=/rx-volumes/v/c"`},
		{aRun + `, "Mounts": [{"Path": "/mnt", "Volume": "v"}]`, `source = "v" read_only = true`},
		{aRun + `, "Mounts": [{"Path": "/mnt", "Volume": "v", "Writable": true}]`, `read_only = false`},
		{aRun + `, "Mounts": [{"Path": "/mnt", "Volume": "v", "Folder": "c"}]`, "only a whole volume"},
		{aRun + `, "Interactive": true, "Nodes": 2`, "connect to one command"},
		{aRun + `, "Mounts": [{"Path": "/rx-run/work", "Volume": "v"}]`, "overlaps another folder"},
		{aRun + `, "Mounts": [{"Path": "a", "Volume": "v", "Folder": "../c"}]`, "not a plain path"},
		{aRun + `, "Mounts": [{"Path": "a", "Volume": "v"}, {"Path": "a/b", "Volume": "v"}]`, `"a" and "a/b" overlap`},
		{aRun + `, "Sweep": ["a/b.c-d=1"], "Env": {"A": "{a/b.c-d}"}`, `meta = { "a/b.c-d" = "1"`},
		{aRun + `, "Data": [{"Name": "a", "Source": "job/a"}, {"Name": "a"}]`, `"a" and "a" overlap`},
		{aRun + `, "Data": [{"Name": "a"}]`, "upload the folder first"},
		{aRun + `, "Sweep": ["a=1..200"], "Env": {"A": "` + long + `"}`, "would exceed 1 MiB"},
		{aRun + "}, " + aBatch, "set exactly one"},
		{aBatch + `, "Workers": 10`, `group "worker-01"`},
		{aBatch + `, "Workers": 999`, "--workers 999"},
		{aBatch + `, "Output": "job/a"`, "not in a bucket"},
		{aDeployment, "memory = 768"},
		{aDeployment + `}, "Resources": {"GPUs": 0.5`, `memory = 2816 device "nvidia/gpu-milli" { count = 500 }`},
		{aDeployment + `, "Replicas": "0:10"`, "min = 0 max = 10"},
		{aDeployment + `, "Replicas": "3:2"`, "a range such as 0:10"},
		{aDeployment + `, "Alias": "champion"`, `model = "m@champion"`},
		{aDeployment + `, "Alias": "a\"{"`, "--alias"},
		{anEvaluation + `, "Settings": {"Columns": "-c"}`, `["evaluate.py", "m", "data", "--columns=-c", "--scoring=1"]`},
		{anEvaluation + `, "Settings": {"Threshold": "NaN"}`, "from 0.001 to 1"},
		{anEvaluation + `, "Workers": 15`, "use 1 to 14"},
		{anEvaluation + `, "Data": "s3://b/p numpy=job/mine"`, "has a space"},
		{anEvaluation + `, "Settings": {"ClassNames": "../x"}`, "not in the data"},
		{anEvaluation + `, "Settings": {"Split": "a\nb"}`, "not one line"},
		{aQuantization, `rx_worker = "m:1"`},
		{aQuantization + `, "Tolerance": 0`, "between 0 and 1"},
		{aQuantization + `, "Recipes": ["int4"]`, "unknown recipe"},
		{aQuantization + `}, "Resources": {"GPUs": 1`, "on CPUs"},
		{aConversion + `, "WeightBytes": 1048576`, "memory = 2054"},
	} {
		t.Run(tc.want, func(t *testing.T) {
			if plan, err := r.ask(ToPrint, tc.request+"}"); err != nil {
				wantText(t, err, tc.want)
			} else {
				wantText(t, plan.HCL, tc.want)
			}
		})
	}
}

func TestVersionThatFailedItsTrial(t *testing.T) {
	r := newRegion(t)
	r.MustApply(&state.CreateModelVersion{Namespace: "default", Version: &cluster.ModelVersion{
		Model: "m", Digest: aDigest, Properties: map[string]string{cluster.TrialProperty: "failed: NaN"},
	}})

	_, err := r.ask(ToCheck, aBatch+`, "Model": "m:2"}`)
	wantText(t, err, "its rows would be wrong: NaN")
	wantText(t, r.submit(anEvaluation+`, "Model": "m:2"}`).Notices, "has failed its trial")
}

func TestPathInStoredFiles(t *testing.T) {
	r := newRegion(t)
	r.caller.Admit = func(j *cluster.Job) ([]string, error) { return nil, r.State().Snapshot().PinData(j) }
	r.complete(r.submit(aRun+`, "Name": "first"}`), "table.csv")

	_, err := r.ask(ToCheck, aBatch+`, "Input": "job/first/table.csv"}`)
	rxtest.Must(t, err)
	_, err = r.ask(ToCheck, aBatch+`, "Input": "job/first/typo"}`)
	wantText(t, err, `job/first has no folder or file "typo"`)
}

func TestOneDivisionWritesAtATime(t *testing.T) {
	r := newRegion(t)
	r.submit(aBatch + `, "Name": "first", "Output": "s3://b/out"}`)
	for fields, want := range map[string]string{
		`"Output": "s3://b/out/", "Workers": 2`:                    `job "first" still writes`,
		`"Output": "s3://b/out", "Workers": 1`:                     "<nil>",
		`"Output": "s3://b/other", "Workers": 2`:                   "<nil>",
		`"Output": "s3://b/out", "Workers": 2, "After": ["first"]`: "<nil>",
	} {
		t.Run(fields, func(t *testing.T) {
			_, err := r.ask(ToCheck, aBatch+", "+fields+"}")
			wantText(t, err, want)
		})
	}
}

func rights(t *testing.T, rules string) *acl.ACL {
	policy, err := acl.Parse(rules)
	rxtest.Must(t, err)
	return acl.Compile(policy)
}

const maySubmit = `namespace "default" { capabilities = ["submit-job", "read-job"] }` + "\n"

func TestRightsAreCheckedFirst(t *testing.T) {
	r := newRegion(t)
	r.caller.ACL = rights(t, maySubmit)
	for _, kind := range []string{aBatch, aDeployment, anEvaluation} {
		_, err := r.ask(ToCheck, kind+`, "Model": "missing"}`)
		wantText(t, err, "needs model:read")
	}

	r.caller.ACL = rights(t, maySubmit+`model "*" { policy = "read" }`)
	for _, kind := range []string{aQuantization, aConversion, aDeployment + `, "Version": "next"`} {
		_, err := r.ask(ToCheck, kind+"}")
		wantText(t, err, "needs model:push")
	}

	// The caller may not know whether the variable exists, and the job takes only a bucket's credentials from it.
	plan, err := r.ask(ToPrint, anEvaluation+`, "Secrets": ["missing"]}`)
	rxtest.Must(t, err)
	wantText(t, plan.HCL, `{{ if eq .K \"AWS_ACCESS_KEY_ID\"`)
}

func TestNeedsBridge(t *testing.T) {
	type modes = cluster.NamespaceCapabilities
	otherPool := &cluster.NamespaceNodePools{Default: "a", Allowed: []string{"a"}}
	for name, c := range map[string]struct {
		namespace *cluster.Namespace
		want      bool
	}{
		"missing":     {nil, false},
		"open":        {&cluster.Namespace{}, false},
		"closed":      {&cluster.Namespace{Meta: map[string]string{cluster.MetaNetwork: cluster.NetworkClosed}}, true},
		"only bridge": {&cluster.Namespace{Capabilities: &modes{EnabledNetworkModes: []string{"bridge"}}}, true},
		"no host":     {&cluster.Namespace{Capabilities: &modes{DisabledNetworkModes: []string{"host"}}}, true},
		"another pool": {&cluster.Namespace{
			Capabilities: &modes{DisabledNetworkModes: []string{"none"}}, NodePoolConfiguration: otherPool,
		}, false},
	} {
		if got := needsBridge(c.namespace); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}

func TestDeploymentRemembersItsRequest(t *testing.T) {
	r := newRegion(t)
	r.submit(aDeployment + `, "Replicas": "7"}, "Resources": {"GPUs": 0.25, "GPUModel": "A100", "Cores": 1}`)
	register := func(change func(*cluster.Job)) {
		j := cluster.Clone(r.job("m"))
		change(j)
		r.MustApply(&state.RegisterJob{Job: j})
	}
	register(func(j *cluster.Job) { j.TaskGroups[0].Update.MinHealthyTime++ }) // as another template would
	register(func(j *cluster.Job) { j.Request = "" })                          // as a user does who changes nothing

	r.submit(aDeployment + `, "Replicas": "0:5"}, "Resources": {"CPU": 300}`)
	wantText(t, r.job("m").Request, `{"GPUs":0.25,"GPUModel":"A100","CPU":300}`)
	wantText(t, r.job("m").TaskGroups[0].Count, "5")
	if r.submit(aDeployment + "}").Deploy.Changed {
		t.Error("a request without settings changes the job")
	}
	wantText(t, r.submit(aDeployment+`}, "Resources": {"GPUs": 0}`).Deploy.Summary, "768 MiB and 0 GPUs")

	register(func(j *cluster.Job) { j.Request, j.Priority = "", 60 })
	_, err := r.ask(ToSubmit, aDeployment+"}")
	wantText(t, err, "edited by hand")
}

func TestSmallModelsReserveLittle(t *testing.T) {
	r := newRegion(t)
	for i, c := range []struct {
		model    string
		bytes    int64
		side     int64
		mhz, mib int
	}{
		{"small", 1 << 20, 28, 100, 256},
		{"small", 20 << 20, 28, 200, 512}, // its next version
		{"any-size", 1 << 20, -1, 200, 512},
	} {
		r.MustApply(&state.CreateModelVersion{Namespace: "default", Version: &cluster.ModelVersion{
			Model: c.model, Digest: fmt.Sprintf("sha256:%064x", i), Size: c.bytes,
			Inputs:     []cluster.TensorSpec{{Name: "x", Datatype: "FP32", Shape: []int64{-1, 3, c.side, c.side}}},
			Properties: map[string]string{modelconfig.MemoryProperty: "100"},
		}})
		r.MustApply(&state.SetAlias{Model: c.model, Alias: "production", Version: 1})
		r.submit(fmt.Sprintf(`"Deploy": {"Model": %q}`, c.model))
		if got := r.job(c.model).TaskGroups[0].Tasks[0].Resources; got.CPU != c.mhz || got.MemoryMB != c.mib {
			t.Errorf("%+v: got %d MHz and %d MiB", c, got.CPU, got.MemoryMB)
		}
	}
}

// If a change to the template fails this test, matchesTemplate needs to write the earlier form.
func TestDeploymentOfEarlierRelease(t *testing.T) {
	r := newRegion(t)
	text, err := os.ReadFile("testdata/deployed-by-0.3.0.hcl")
	rxtest.Must(t, err)
	job, err := parse(string(text))
	rxtest.Must(t, err)
	r.MustApply(&state.RegisterJob{Job: job})

	wantText(t, r.submit(aDeployment+"}").Deploy.Summary, "0 to 3 replicas, each with 3072 MiB and 0.5 GPUs")
}

func TestRequirementKeepsResources(t *testing.T) {
	r := newRegion(t)
	first := r.submit(anEvaluation + `}, "Resources": {"GPUs": 9, "MemoryMiB": 99, "Spot": true}, "Queue": true`)
	v := r.State().Snapshot().ModelVersion(nil, "m", 1)
	spec := v.Evaluations[0].Spec

	if job, err := r.planner.Evaluate(t.Context(), "default", v, spec); job != first.JobID {
		t.Errorf("got job %q (%v), want the running one", job, err)
	}
	spec.Queue = false
	_, err := r.planner.Evaluate(t.Context(), "default", v, spec)
	wantText(t, err, "cannot start on any existing node")
}

func TestPromotionStartsOneEvaluation(t *testing.T) {
	r := newRegion(t)
	s := &evaluations.Service{Store: r, Trees: r.Service, Start: r.planner.Evaluate, Logger: slog.Default()}
	r.MustApply(&state.SetAliasRequirement{Model: "m", Alias: "prod", Requirement: &cluster.AliasRequirement{
		Spec: cluster.EvaluationSpec{Data: "s3://bucket/data"}, Metric: "accuracy", Min: new(cluster.PerfectScore),
	}})
	all := func() []*cluster.ModelEvaluation { return r.State().Snapshot().ModelVersion(nil, "m", 1).Evaluations }
	await := func(retry bool, code cluster.Code, text string, count int) {
		t.Helper()
		err := s.Await(t.Context(), "m", "prod", 1, retry)
		if cluster.CodeOf(err) != code || !strings.Contains(err.Error(), text) {
			t.Fatalf("got %v, want %s with %q", err, code, text)
		}
		if got := len(all()); got != count {
			t.Fatalf("got %d evaluations, want %d", got, count)
		}
	}

	await(false, cluster.CodePending, "version 1 in job evaluate-m-1-", 1)
	s.Collect(t.Context())
	await(true, cluster.CodePending, all()[0].JobID, 1)

	snap := r.State().Snapshot()
	key, code, err := snap.Input("default", snap.Job(nil, all()[0].JobKey()).TaskGroups[0].Workspace.Code)
	rxtest.Must(t, err)
	program, err := r.Service.ReadFile(t.Context(), key, code, "evaluate.py", 1<<20)
	if err != nil || !strings.Contains(string(program), "def main") {
		t.Errorf("the job's program is %.50q (%v)", program, err)
	}
	_, err = r.Service.ReadFile(t.Context(), key, code, "evaluate.py", 10)
	if cluster.CodeOf(err) != cluster.CodeTooLarge {
		t.Errorf("reading beyond a limit: got %v", err)
	}

	r.MustApply(&state.DeregisterJob{Namespace: "default", JobID: all()[0].JobID})
	s.Collect(t.Context())
	await(false, cluster.CodeInvalid, "its job was stopped or changed", 1)
	await(true, cluster.CodePending, "waits for the evaluation", 2)
}

// The state machine and the worker cannot import each other's constants.
func TestStateKnowsTheWorkersTrial(t *testing.T) {
	for ours, theirs := range map[string]string{
		cluster.TrialProperty: modelconfig.TrialProperty, cluster.TrialPassed: modelconfig.TrialPassed,
		cluster.TrialFailed: modelconfig.TrialFailed, cluster.TrialInconclusive: modelconfig.TrialInconclusive,
		cluster.TrialSkipped: modelconfig.TrialSkipped,
	} {
		if ours != theirs {
			t.Errorf("the state has %q, and the worker %q", ours, theirs)
		}
	}
}
