package e2e

import (
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"os"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/blob/s3test"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestCommandStartsWorkers runs the node's worker program in a task, with and without isolation.
func TestCommandStartsWorkers(t *testing.T) {
	rxtest.Require(t, rxtest.Integration, rxtest.Root)
	t.Parallel()
	p := newPlatform(t)
	p.start()
	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http()})
	f.run(0, "model push m", rxtest.Path("examples/fashion/fashion.onnx"))
	for _, driver := range []string{"exec", "raw_exec"} {
		f.write("job.hcl", fmt.Sprintf(`job %q {
  type = "batch"
  task "t" {
    driver = %[1]q
    meta { rx_worker = "m:1" }
    config {
      command = "sh"
      args    = ["-c", "$RXVISION_WORKER worker --check --model m --repository $RXVISION_MODEL_DIR"]
    }
  }
}`, driver))
		f.run(0, "job run --detach job.hcl")
		f.run(0, "job wait", driver).has(t, "Ankle boot")
	}
}

// qualityData returns a path in the data that tools/models/vision/quality.py has written.
func qualityData(name string) string { return rxtest.Path("out/models/quality/" + name) }

// TestQualityOfRealModels compares the scores with those of the Python libraries, and optimizes ResNet-50.
func TestQualityOfRealModels(t *testing.T) {
	rxtest.Require(t, rxtest.Part("quality"))
	p := newPlatform(t, "--simulate-gpus", "1x1")
	p.start()
	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http(), "RXVISION_GATEWAY=" + p.gateway()})
	var want map[string]map[string]float64
	text, err := os.ReadFile(qualityData("scores.json"))
	rxtest.Must(t, err)
	rxtest.Must(t, json.Unmarshal(text, &want))
	f.run(0, "model push resnet50", rxtest.Path("out/models/resnet50"))
	f.run(0, "model push detect", qualityData("detect.onnx"))
	f.run(0, "model push segment", qualityData("segment.onnx"))

	for _, run := range [][2]string{{"resnet50", "crops"}, {"detect", "coco"}, {"segment", "coco"}, {"segment", "yolo"}} {
		f.run(0, "model evaluate", run[0], qualityData(run[1]))
		var v struct {
			Evaluations []struct {
				Result struct{ Metrics map[string]float64 }
			}
		}
		p.get("/v1/models/"+run[0]+"/versions/1", &v)
		result := v.Evaluations[len(v.Evaluations)-1].Result
		for metric, value := range want[run[0]] {
			got := result.Metrics[metric] / 1e6
			t.Logf("%s on %s: %s is %.4f, and %.4f in Python", run[0], run[1], metric, got, value)
			if math.Abs(got-value) > 0.002 {
				t.Error("they differ")
			}
		}
	}
	f.run(0, "model push detect --threshold 0.999", qualityData("detect.onnx"))
	f.run(0, "model evaluate detect", qualityData("yolo")).has(t, "own settings limit", "map 0.0000")
	f.run(1, "model evaluate resnet50", rxtest.Path("examples/fashion/images")).has(t, "has no class 'Ankle boot'")

	optimize := "model optimize resnet50:1 --data " + qualityData("crops")
	defaults := f.run(1, optimize+" --recipes static-defaults")
	defaults.matches(t, `static-defaults .* rejected: too inaccurate`)
	defaults.has(t, "no version was registered")
	f.run(0, optimize+" --tolerance 0.05").has(t, "version 2: int8 (static)")
	f.run(1, "model optimize resnet50 --data", qualityData("crops")).has(t, "already quantized")

	const warning = "quantized to int8 for CPUs"
	f.run(0, "model deploy resnet50:1 --gpu 1").lacks(t, warning)
	f.run(0, "model promote resnet50 production 2").has(t, warning)
}

// TestQualityGuardsAnAlias has a tenant with the policy "write" try to get a bad version past a requirement.
func TestQualityGuardsAnAlias(t *testing.T) {
	rxtest.Require(t, rxtest.Part("quality"), rxtest.Root)
	r := newRunRegion(t, "--min-heartbeat-ttl", "1m")
	r.agentFlags = []string{"--allow-artifact-network", "*=127.0.0.0/8"}
	r.addNode(t, "a")
	withPolicy := func(name, namespace, model string) *folder {
		env := r.addTenant(name, "")
		policy := fmt.Sprintf("namespace \"red\" { %s }\nmodel \"m\" { %s }", namespace, model)
		r.nomad(0, 0, "acl", "policy", "apply", name, write(t, "policy.hcl", policy))
		return newFolder(t, append(env, "NOMAD_NAMESPACE=red"))
	}
	engineer := withPolicy("red", `policy = "write"`, `policy = "write"`)
	owner := withPolicy("owner", `policy = "write"`, `capabilities = ["read", "serve", "require"]`)
	promoter := withPolicy("promoter", `policy = "read"`, `capabilities = ["read", "alias"]`)

	isKnown := func(id, _ string) bool { return id == "test" }
	_, endpoint, _ := strings.Cut(s3test.StartWith(t, s3BucketName, isKnown), "endpoint=")
	put := func(path, body string) {
		signed := map[string]string{"Authorization": "AWS4-HMAC-SHA256 Credential=test/"}
		status, _, err := send("PUT", endpoint+"/"+s3BucketName+"/data/"+path, signed, strings.NewReader(body))
		if status != http.StatusOK {
			t.Fatalf("store %s: status %d, %v", path, status, err)
		}
	}
	put("ankle_boot/a.png", readFashion(t, "images/0000-9.png"))
	put("Trouser/b.png", readFashion(t, "images/0002-1.png"))
	r.nomad(0, 0, "var", "put", "-namespace", "red", "nomad/jobs", "AWS_ACCESS_KEY_ID=test",
		"AWS_SECRET_ACCESS_KEY="+s3test.Secret, "PYTHONHOME=/would/break/python")

	model := rxtest.Path("examples/fashion/fashion.onnx")
	engineer.run(0, "model deploy m", model)
	require := fmt.Sprintf("model require m production s3::%s/%s/data --secrets nomad/jobs --max-drop 0.01",
		endpoint, s3BucketName)
	owner.run(0, require).has(t, "accuracy 1.0000", "requires accuracy at most 0.01 below")
	owner.run(0, "model evaluate m --print", rxtest.Path("examples/fashion/images")).matches(t, `rx_worker += "m:1"`)
	engineer.run(1, "model require m production --remove").has(t, "Permission denied")
	engineer.run(1, "model alias m production").has(t, "first remove that")

	engineer.run(1, "model deploy --force --mean 0.99 --std 0.01 m", model).
		has(t, "waits for the evaluation of version 2", "against 1 of version 1 (2 inputs, 0 failed)")

	// A promotion needs no right to submit jobs. Nobody may enter its evaluation, and a stop gives no result.
	engineer.run(0, "model push m --top-k 3", model)
	promotion := promoter.start("model promote m production 3")
	promotion.await("waits for the evaluation")
	job := result{text: promotion.out.String()}.find(t, `evaluate-m-3-\w+`)
	var allocs []struct{ ID string }
	r.await("its task", func() bool {
		return r.get(0, "/v1/job/"+job+"/allocations?namespace=red", &allocs) && len(allocs) > 0
	})
	r.nomad(0, 1, "alloc", "exec", "-namespace", "red", "-task", "main", allocs[0].ID, "true").has(t, "nobody may enter")
	engineer.run(0, "job stop --detach", job)
	promotion.end(1).has(t, "its job was stopped or changed")
	promoter.run(0, "model promote m production 3").has(t, "is at version 3")

	put("Trouser/b.png", readFashion(t, "images/0003-1.png"))
	engineer.run(0, "model push m --top-k 4", model)
	promoter.run(1, "model promote m production 4").has(t, "its data has changed")
	promoter.run(0, "model rollback m production").lacks(t, "waits")
}

// TestQualityInMLflow promotes versions of a classifier for tables from MLflow.
func TestQualityInMLflow(t *testing.T) {
	rxtest.Require(t, rxtest.Part("quality"))
	p := startMLflowPlatform(t)
	p.py.run(`from onnx import helper as h
def classifier(scale):
    m = linear(scale, size=2)
    m.graph.node.append(h.make_node("ArgMax", ["y"], ["label"], axis=1, keepdims=0))
    m.graph.output.append(h.make_tensor_value_info("label", TensorProto.INT64, ["n"]))
    return m`)
	p.py.expect("[1, 2, 3]", `[register("linear", classifier(scale)) for scale in (1, -1, 2)]`)
	outcome := func(version int) string {
		return fmt.Sprintf(`client.get_model_version("linear", %d).tags["rxvision.result"]`, version)
	}
	p.setChampion("1")
	p.rxvision(0, "model", "link", "linear")
	p.eventually(`"accepted as @champion"`, outcome(1))
	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http()}, "rows.csv", "a,b,label\n1,0,0\n0,1.5,1\n")
	f.run(0, "model require linear champion rows.csv --columns a,b --min 0.9").has(t, "accuracy 1.0000")

	p.setChampion("2")
	p.awaitProblem("champion", "but version 2 has 0 (2 inputs, 0 failed)")
	p.eventually("1", champion)
	p.setChampion("3")
	p.eventually(`"accepted as @champion"`, outcome(3))
	p.eventually(`[["1", 1.0], ["2", 0.0], ["3", 1.0]]`, `sorted([r.data.params["version"], r.data.metrics["accuracy"]] `+
		`for r in mlflow.search_runs(experiment_names=["linear-evaluations"], output_format="list"))`)
	p.py.expect(`["1"]`, `[v for k, v in client.get_model_version("linear", 3).tags.items() if k.endswith("accuracy")]`)
}
