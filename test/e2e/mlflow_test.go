package e2e

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/agent/enginetest"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// mlflowClient is the real client of MLflow, in a Python process that testdata/mlflow/client.py describes.
type mlflowClient struct {
	t   testing.TB
	in  io.Writer
	out *bufio.Reader
}

func newMLflowClient(t testing.TB, env ...string) *mlflowClient {
	cmd := exec.Command(rxtest.Path("out/tools/python/bin/python"), rxtest.Path("test/e2e/testdata/mlflow/client.py"))
	cmd.Dir = t.TempDir()
	cmd.Env = append(append(os.Environ(), "MLFLOW_DISABLE_TELEMETRY=true"), env...)
	in, err := cmd.StdinPipe()
	rxtest.Must(t, err)
	out, err := cmd.StdoutPipe()
	rxtest.Must(t, err)
	rxtest.Must(t, cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})
	return &mlflowClient{t, in, bufio.NewReader(out)}
}

// try runs Python statements. It returns the variable "result" as JSON, or the traceback.
func (c *mlflowClient) try(format string, args ...any) (result, failure string) {
	c.t.Helper()
	rxtest.Must(c.t, json.NewEncoder(c.in).Encode(fmt.Sprintf(format, args...)))
	line, err := c.out.ReadBytes('\n')
	rxtest.Must(c.t, err)
	var reply struct {
		Result json.RawMessage
		Error  string
	}
	rxtest.Must(c.t, json.Unmarshal(line, &reply))
	return string(reply.Result), reply.Error
}

func (c *mlflowClient) run(format string, args ...any) string {
	c.t.Helper()
	result, failure := c.try(format, args...)
	if failure != "" {
		c.t.Fatalf("%s\n%s", fmt.Sprintf(format, args...), failure)
	}
	return result
}

func (c *mlflowClient) expect(want, expression string) {
	c.t.Helper()
	if got := c.run("result = %s", expression); got != want {
		c.t.Fatalf("%s = %s, want %s", expression, got, want)
	}
}

// mlflowPlatform is `rxvision dev --mlflow` with a client.
type mlflowPlatform struct {
	*platform
	py *mlflowClient
}

func (p *mlflowPlatform) eventually(want, expression string) {
	p.t.Helper()
	p.await(expression+" is "+want, func() bool {
		got, _ := p.py.try("import time; time.sleep(0.2); result = %s", expression)
		return got == want
	})
}

func (p *mlflowPlatform) put(path, body string) {
	p.t.Helper()
	if status, text, err := send(http.MethodPut, p.http()+path, nil, strings.NewReader(body)); status != http.StatusOK {
		p.t.Fatalf("PUT %s: %d %s %v", path, status, text, err)
	}
}

// signalMLflow sends a signal to the processes of MLflow.
func (p *mlflowPlatform) signalMLflow(sig syscall.Signal) {
	found := false
	for pid, command := range p.processes() {
		if strings.Contains(command, "python") && strings.Contains(command, "mlflow.sock") {
			found = syscall.Kill(pid, sig) == nil || found
		}
	}
	if !found {
		p.t.Fatalf("MLflow is not among %v", p.processes())
	}
}

// scale returns the factor by which linear@champion multiplies, or 0 if the request fails.
func (p *mlflowPlatform) scale() float64 {
	body := strings.NewReader(`{"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 32], "data": [1` +
		strings.Repeat(",0", 31) + `]}]}`)
	status, text, err := send(http.MethodPost, p.gateway()+"/v2/models/linear/versions/champion/infer", nil, body)
	var response struct{ Outputs []struct{ Data []float64 } }
	if err != nil || status != http.StatusOK || json.Unmarshal([]byte(text), &response) != nil {
		p.t.Logf("inference failed: %d %s %v", status, text, err)
		return 0
	}
	return response.Outputs[0].Data[0]
}

func (p *mlflowPlatform) awaitScale(want float64) {
	p.t.Helper()
	p.await(fmt.Sprint("the model multiplies by ", want), func() bool {
		got := p.scale()
		if got == 0 {
			p.t.Fatal("a request failed")
		}
		return got == want
	})
	p.await("the rollout has ended", func() bool {
		var d struct{ ID, Status string }
		p.get("/v1/job/serve/deployment", &d)
		return d.Status == "successful"
	})
}

func (p *mlflowPlatform) awaitProblem(alias, text string) {
	p.t.Helper()
	last := ""
	defer func() { p.t.Logf("alias %s: %s", alias, last) }()
	p.await("the link reports "+text, func() bool {
		var l struct {
			Problem string
			Aliases map[string]struct{ Problem string }
		}
		p.get("/v1/models/linear/link", &l)
		last = l.Problem + l.Aliases[alias].Problem
		return strings.Contains(last, text)
	})
}

const mlflowTrainJob = `job %q {
  type = "batch"
  group "train" {
    meta {
      rx_checkpoint = "true"
    }
    restart {
      attempts = 0
    }
    reschedule {
      attempts = 0
    }
    task "train" {
      driver = "raw_exec"
      config {
        command = %q
        args    = [%s]
      }
    }
  }
}`

const mlflowServeJob = `job "serve" {
  group "serve" {
    network {
      port "http" {}
    }
    update {
      canary           = 1
      auto_revert      = true
      auto_promote     = true
      min_healthy_time = "1s"
    }
    task "serve" {
      driver = "onnx"
      config {
        model = "linear@champion"
      }
    }
  }
}`

// startMLflowPlatform starts dev with the MLflow that it installs.
func startMLflowPlatform(t *testing.T) *mlflowPlatform {
	p := &mlflowPlatform{platform: newPlatform(t, "--mlflow")}
	p.addrs["mlflow-addr"] = freeAddr(t)
	p.launch()
	p.py = newMLflowClient(t, "MLFLOW_TRACKING_URI=http://"+p.addrs["mlflow-addr"])
	end := time.Now().Add(10 * time.Minute)
	for time.Now().Before(end) && !strings.Contains(p.printed(), "ready after") {
		time.Sleep(time.Second) // the installation may take longer than p.await waits
	}
	p.await("dev is up", func() bool { return strings.Contains(p.printed(), "Press Ctrl-C") })
	return p
}

// TestTrainingMLflow follows a model from its training to its rollbacks.
func TestTrainingMLflow(t *testing.T) {
	rxtest.Require(t, rxtest.Part("training"))
	p := startMLflowPlatform(t)
	for _, step := range []struct {
		name string
		run  func()
	}{
		{"one run across stops and outages", p.trainAcrossFaults},
		{"failed and stopped jobs", p.endRuns},
		{"promotion", p.promote},
		{"rollbacks", p.rollBack},
		{"refusals", p.refuse},
		{"reused numbers", p.reuseNumbers},
		{"other flavors", p.serveOtherFlavor},
		{"workspaces", p.separateWorkspaces},
		{"the client's other writes", p.writeEverything},
	} {
		t.Log(step.name)
		step.run()
	}
}

func (p *mlflowPlatform) submit(name string, args ...string) {
	quoted := make([]string, len(args))
	for i, arg := range args {
		quoted[i] = strconv.Quote(arg)
	}
	job := fmt.Sprintf(mlflowTrainJob, name, rxtest.Path("out/tools/python/bin/python"), strings.Join(quoted, ", "))
	p.rxvision(0, "job", "run", "--detach", write(p.t, name+".nomad.hcl", job))
}

func runsOf(job string) string {
	return fmt.Sprintf(`mlflow.search_runs(experiment_names=[%q], output_format="list", order_by=["start_time"])`, job)
}

func (p *mlflowPlatform) trainAcrossFaults() {
	state := p.t.TempDir()
	number := func(file string) int {
		text, _ := os.ReadFile(filepath.Join(state, file))
		n, _ := strconv.Atoi(string(text))
		return n
	}
	progress := func(what string) {
		p.t.Helper()
		from := number("step")
		p.await(what, func() bool { return number("step") > from+3 })
	}
	running := func() string {
		var allocs []struct{ ID, DesiredStatus, ClientStatus string }
		p.get("/v1/job/train/allocations", &allocs)
		for _, a := range allocs {
			if a.DesiredStatus == "run" && (a.ClientStatus == "pending" || a.ClientStatus == "running") {
				return a.ID
			}
		}
		return ""
	}
	p.rxvision(0, "model", "link", "linear").has(p.t, "MLflow has no such registered model")
	p.submit("train", "-B", rxtest.Path("test/e2e/testdata/mlflow/train.py"), state)
	progress("the task logs")

	// A stopped task saves although MLflow hangs, and its replacement continues the run.
	p.signalMLflow(syscall.SIGSTOP)
	p.put("/v1/allocation/"+running()+"/stop", "")
	p.await("the task has saved", func() bool { return number("saved") > 0 })
	p.signalMLflow(syscall.SIGCONT)
	progress("the replacement logs")
	p.py.expect(`["RUNNING"]`, "[r.info.status for r in "+runsOf("train")+"]")

	// The training goes on while MLflow is down, and while the agent restarts. No metric is lost.
	p.signalMLflow(syscall.SIGKILL)
	progress("the task trains without MLflow")
	for pid, command := range p.processes() {
		if strings.Contains(command, " agent --data-dir") {
			rxtest.Must(p.t, syscall.Kill(pid, syscall.SIGKILL))
		}
	}
	progress("the task trains after the agent's restart")
	p.eventually("true", fmt.Sprintf(`len(client.get_metric_history(%s[0].info.run_id, "loss")) > %d`,
		runsOf("train"), number("step")))
	rxtest.Must(p.t, os.WriteFile(filepath.Join(state, "finish"), nil, 0o600))

	p.eventually(`["FINISHED", "FINISHED"]`, "[r.info.status for r in "+runsOf("train")+"]") // the second is nested
	p.py.run("run = %s[0]", runsOf("train"))
	p.py.expect(`"train"`, `run.data.tags["rxvision.job"]`)
	p.py.run(`logged = {m.step for m in client.get_metric_history(run.info.run_id, "loss")}`)
	p.py.expect("[]", fmt.Sprintf(`sorted(set(range(%d)) - logged)`, number("step")))
}

func (p *mlflowPlatform) endRuns() {
	p.submit("fails", "-c", "import mlflow, sys; mlflow.log_metric('a', 1); mlflow.end_run(); sys.exit(1)")
	p.submit("stopped", "-c", "import mlflow, time; mlflow.log_metric('a', 1); time.sleep(3600)")
	p.eventually(`["FAILED"]`, "[r.info.status for r in "+runsOf("fails")+"]")
	p.eventually(`["RUNNING"]`, "[r.info.status for r in "+runsOf("stopped")+"]")
	p.rxvision(0, "job", "stop", "stopped")
	p.eventually(`["KILLED"]`, "[r.info.status for r in "+runsOf("stopped")+"]")
}

func (p *mlflowPlatform) setChampion(version string) {
	p.t.Helper()
	p.py.run(`client.set_registered_model_alias("linear", "champion", %s)`, version)
}

const champion = `int(client.get_registered_model("linear").aliases["champion"])`

func (p *mlflowPlatform) promote() {
	p.setChampion("1")
	p.eventually(`"accepted as @champion"`, `client.get_model_version("linear", "1").tags["rxvision.result"]`)
	runID := strings.Trim(p.py.run("result = run.info.run_id"), `"`)
	shown := p.rxvision(0, "model", "show", "linear")
	shown.has(p.t, "champion=1", "train version 0")
	shown.matches(p.t, `linear:1 +`+runID+` +train +\w{8} +\w+`) // the allocation and the checkpoint
	p.rxvision(0, "job", "run", write(p.t, "serve.nomad.hcl", mlflowServeJob))
	p.awaitScale(2)

	// Of two moves at once, the later one stays.
	p.py.expect("[2, 3]", `[register("linear", linear(3)), register("linear", linear(4), save_as_external_data=False)]`)
	p.py.run(`for v in "2", "3": client.set_registered_model_alias("linear", "champion", v)`)
	p.awaitScale(4)
	p.py.expect("3", champion)
}

func (p *mlflowPlatform) rollBack() {
	// Files that change after their import have no effect.
	p.py.run(`from mlflow.store.artifact.artifact_repository_registry import get_artifact_repository
open("model.onnx", "w").write("changed")
get_artifact_repository(client.get_model_version_download_uri("linear", "1")).log_artifact("model.onnx")`)
	p.setChampion("1")
	p.awaitScale(2)

	// A move in rxvision is written back.
	p.setChampion("3")
	p.awaitScale(4)
	p.rxvision(0, "model", "alias", "linear", "champion", "1")
	p.eventually("1", champion)
	p.awaitScale(2)

	// So is the rollback of a failed deployment.
	slow := strings.Replace(mlflowServeJob, "auto_promote     = true", "", 1)
	p.rxvision(0, "job", "run", "--detach", write(p.t, "serve.nomad.hcl", slow))
	p.awaitScale(2)
	p.setChampion("3")
	var d struct {
		ID, Status string
		TaskGroups map[string]struct {
			HealthyAllocs, PlacedAllocs int
			PlacedCanaries              []string
		}
	}
	p.await("the canary is deployed", func() bool {
		p.get("/v1/job/serve/deployment", &d)
		return d.Status == "running" && len(d.TaskGroups["serve"].PlacedCanaries) > 0
	})
	p.put("/v1/deployment/fail/"+d.ID, "")
	p.eventually("1", champion)
	p.py.expect(`"rolled back: job serve"`, `client.get_model_version("linear", "3").tags["rxvision.result"][:22]`)
	p.rxvision(0, "job", "run", "--detach", write(p.t, "serve.nomad.hcl", mlflowServeJob))
	p.awaitScale(2)
}

func (p *mlflowPlatform) refuse() {
	var before, after struct{ Versions []any }
	p.get("/v1/models/linear", &before)
	p.py.run(`twice = linear(5); register("linear", twice)`)
	p.setChampion(`register("linear", twice)`) // the second copy lacks its weights
	p.awaitProblem("champion", "version 5 was refused")
	p.eventually("1", champion)
	if p.get("/v1/models/linear", &after); len(after.Versions) != len(before.Versions) {
		p.t.Errorf("got %d versions after a refusal, want %d", len(after.Versions), len(before.Versions))
	}

	p.setChampion(`register("linear", linear(6, output="z"))`)
	p.awaitProblem("champion", `output "y" is gone`)
	p.eventually("1", champion)

	p.py.run(`client.delete_registered_model_alias("linear", "champion")`)
	p.awaitProblem("champion", `followed by job "serve"`)
	p.eventually("1", champion)

	// Names that only one side allows stay on that side.
	p.py.run(`client.set_registered_model_alias("linear", "1st", "3")`)
	p.awaitProblem("1st", "invalid alias")
	p.rxvision(0, "model", "alias", "linear", "v1", "1")
	p.awaitProblem("v1", "reserved")
	p.py.expect(`["1st", "champion"]`, `sorted(client.get_registered_model("linear").aliases)`)
	p.py.run(`client.set_registered_model_alias("a b", "best", register("a b", linear(7)))`)
	p.rxvision(0, "model", "link", "ab", "--from", "a b").matches(p.t, `best +1 +1`)
	p.awaitScale(2)
}

func (p *mlflowPlatform) reuseNumbers() {
	p.py.run(`client.delete_registered_model("linear")`)
	p.awaitProblem("", "MLflow has no such registered model")
	p.awaitScale(2)
	p.py.expect("1", `register("linear", linear(8))`)
	p.setChampion("1")
	p.awaitScale(8)
}

// serveOtherFlavor follows an alias to pickled Python functions. MLflow's server reports their errors with status 400.
func (p *mlflowPlatform) serveOtherFlavor() {
	promote := func(function, wantResult string) {
		p.py.run(`import numpy, os, time
v = mlflow.pyfunc.log_model(name="f", python_model=lambda model_input: %s, input_example=numpy.ones(2),
    registered_model_name="function", pip_requirements=["mlflow==" + mlflow.__version__]).registered_model_version
client.set_registered_model_alias("function", "champion", v)
outcome = lambda: client.get_model_version("function", v).tags.get("rxvision.result", "")
for _ in range(900):
    if %q in outcome() or "refused" in outcome(): break
    time.sleep(1)`, function, wantResult)
		result{text: p.py.run("result = outcome()")}.has(p.t, wantResult)
	}
	answers := func(want string) bool {
		_, got, _ := send(http.MethodPost, p.gateway()+"/v1/models/function/http/invocations",
			map[string]string{"Content-Type": "application/json"}, strings.NewReader(`{"inputs": [1.0, 2.0]}`))
		return strings.Contains(got, want)
	}

	p.rxvision(0, "model", "link", "function")
	promote("model_input * 2", "accepted")
	p.rxvision(0, "model", "deploy", "function", "--alias", "champion")
	promote(`1 / 0 if "NOMAD_ALLOC_ID" in os.environ else model_input`, "rolled back")
	if !answers("[2.0, 4.0]") {
		p.t.Error("the first version does not answer after a failed rollout")
	}
	promote("model_input * 3", "accepted")
	p.await("the third version answers", func() bool { return answers("[3.0, 6.0]") })
	p.rxvision(0, "model", "undeploy", "function")
}

func (p *mlflowPlatform) separateWorkspaces() {
	p.put("/v1/namespace/Team", `{"Name": "Team"}`)
	p.py.run(`mlflow.end_run(); uri = client.get_model_version_download_uri("linear", "1")
mlflow.set_workspace([w.name for w in mlflow.list_workspaces() if w.name != "default"][0])`)
	p.py.expect("[]", "[m.name for m in client.search_registered_models()]")
	for _, code := range []string{
		`client.get_run(run.info.run_id)`, `mlflow.artifacts.download_artifacts(uri + "/MLmodel")`,
	} {
		if _, failure := p.py.try("%s", code); failure == "" {
			p.t.Errorf("%s succeeded in another workspace", code)
		}
	}
	p.py.run(`mlflow.set_experiment("own")`)
	p.py.expect("1", `register("linear", linear(9))`)

	status, page, err := send(http.MethodGet, "http://"+p.addrs["mlflow-addr"]+"/", nil, nil)
	if status != http.StatusOK || !strings.Contains(page, "<title>MLflow</title>") {
		p.t.Errorf("the UI responded with %d %.200s %v", status, page, err)
	}
}

// writeEverything checks that the proxy's list of fields has what the client sends.
func (p *mlflowPlatform) writeEverything() {
	p.py.run(`import numpy
mlflow.end_run()
own = mlflow.set_experiment("own").experiment_id
mlflow.set_experiment_tag("a", "b"); client.delete_experiment_tag(own, "a")
with mlflow.start_run(run_name="all", tags={"a": "b"}, description="text") as r:
    mlflow.log_param("a", 1); mlflow.log_metrics({"a": float("nan")}); mlflow.delete_tag("a")
    mlflow.log_input(mlflow.data.from_numpy(numpy.ones(2)), "training"); mlflow.log_text("a", "b/c.txt")
    m = mlflow.create_external_model(name="m", params={"a": "b"}, tags={"a": "b"}).model_id
    mlflow.log_model_params({"c": "d"}, m); mlflow.set_logged_model_tags(m, {"c": "d"})
    mlflow.delete_logged_model_tag(m, "a")
client.delete_run(r.info.run_id); client.restore_run(r.info.run_id); client.rename_experiment(own, "renamed")`)
	p.py.run(`client.update_registered_model("linear", "text"); client.update_model_version("linear", "1", "text")
client.set_registered_model_tag("linear", "a", "b"); client.delete_registered_model_tag("linear", "a")
client.set_model_version_tag("linear", "1", "a", "b"); client.delete_model_version_tag("linear", "1", "a")
client.transition_model_version_stage("linear", "1", "Staging"); client.copy_model_version("models:/linear/1", "copy")
client.rename_registered_model("copy", "other"); client.delete_model_version("other", "1")
mlflow.genai.register_prompt("prompt", "{{a}}")`)
	p.py.run(`with mlflow.start_span("span") as span: span.set_inputs({"a": 1})
mlflow.flush_trace_async_logging()
trace = span.trace_id
mlflow.set_trace_tag(trace, "a", "b"); mlflow.delete_trace_tag(trace, "a")
feedback = mlflow.log_feedback(trace_id=trace, name="a", value=1).assessment_id
mlflow.update_assessment(trace, feedback, mlflow.entities.Feedback(name="a", value=2))
mlflow.delete_assessment(trace, feedback)`)
	p.py.expect("1", "len(mlflow.get_trace(trace).data.spans)")
	p.py.run(`client.delete_traces(own, trace_ids=[trace])
data = mlflow.genai.datasets.create_dataset("data", experiment_id=own, tags={"a": "b"})
data.merge_records([{"inputs": {"a": 1}}]); client.delete_dataset(data.dataset_id)`)

	_, failure := p.py.try(`client.create_experiment("elsewhere", artifact_location="marker")`)
	if !strings.Contains(failure, "rxvision does not pass the field") {
		p.t.Errorf("an experiment with its own artifact_location: got %q, want the proxy's refusal", failure)
	}
}

// TestMLflowFromEveryNetwork checks that a task's address for MLflow works wherever its loopback interface is.
func TestMLflowFromEveryNetwork(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	var reached sync.Map
	upstream := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		reached.Store(r.URL.Query().Get("run_id"), true)
	}))
	defer upstream.Close()
	e := enginetest.Start(t, enginetest.Docker)
	p := newPlatform(t, "--docker-host", e.Host, "--mlflow-url", upstream.URL)
	p.addrs["mlflow-addr"] = freeAddr(t)
	p.data = filepath.Join(e.Shared, "data")
	p.start()

	const script = `until busybox wget -qO- --header "Authorization: Bearer $MLFLOW_TRACKING_TOKEN" ` +
		`"$MLFLOW_TRACKING_URI/api/2.0/mlflow/runs/get?run_id=$NOMAD_JOB_NAME"; do sleep 0.2; done`
	image := fmt.Sprintf("image = %q", enginetest.Image)
	jobs := map[string][3]string{
		"process-in-bridge": {"bridge", "raw_exec"}, "container": {"host", "docker", image},
		"container-in-bridge": {"bridge", "docker", image},
	}
	for name, j := range jobs {
		p.rxvision(0, "job", "run", "--detach", write(t, name+".nomad.hcl", fmt.Sprintf(`job %q {
  type = "batch"
  group "g" {
    network { mode = %q }
    task "t" {
      driver = %q
      config {
        %s
        command = "/bin/sh"
        args    = ["-c", %q]
      }
    }
  }
}`, name, j[0], j[1], j[2], script)))
	}
	for name := range jobs {
		p.await(name+" has reached MLflow", func() bool {
			_, ok := reached.Load(name)
			return ok
		})
	}
}
