package e2e

import (
	"encoding/json"
	"fmt"
	"math"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// clinic is a copy of examples/features beside `rxvision dev`.
type clinic struct {
	*platform
	dir, records, python string
}

// startClinic runs the example, with a Redis that outlives it.
func startClinic(t *testing.T) *clinic {
	c := &clinic{dir: t.TempDir(), records: t.TempDir(), python: rxtest.Path("out/tools/feast/bin/python")}
	address := freeAddr(t)
	for _, name := range []string{"definitions.py", "demo.py", "feature_store.yaml", "serve.nomad.hcl"} {
		text := readGuideFile(t, rxtest.Path("examples/features/"+name))
		text = strings.ReplaceAll(text, "127.0.0.1:6390", address)
		rxtest.Must(t, os.WriteFile(filepath.Join(c.dir, name), []byte(text), 0o600))
	}
	c.platform = newPlatform(t, "--feature-store", c.dir)
	c.env = []string{"RXVISION_RECORD_TO=file://" + c.records, "RXVISION_RECORD_SHARE=1"}
	c.start()

	host, port, _ := net.SplitHostPort(address)
	redis := exec.Command("redis-server", "--bind", host, "--port", port, "--save", "")
	rxtest.Must(t, redis.Start())
	t.Cleanup(func() {
		_ = redis.Process.Kill()
		_ = redis.Wait() // reports the signal
	})
	c.await("Redis listens", func() bool {
		return exec.Command("redis-cli", "-h", host, "-p", port, "ping").Run() == nil
	})

	c.run(filepath.Join(c.dir, "demo.py"), binary).
		has(t, "Served 442 patients by their ID", "An unknown patient gets 422")
	return c
}

// run runs Python with Feast.
func (c *clinic) run(args ...string) result {
	c.t.Helper()
	r := c.command(c.python, append([]string{"-B"}, args...)...)
	if r.code != 0 {
		c.t.Fatalf("python %s: exit code %d:\n%s", args[0], r.code, r.text)
	}
	return r
}

func (c *clinic) push(model, file string, flags ...string) {
	c.t.Helper()
	c.rxvision(0, append([]string{"model", "push", model, filepath.Join(c.dir, "data", file+".onnx")}, flags...)...)
}

// job writes a job with the given lines in its task's config and in its group.
func (c *clinic) job(name, config, group string) string {
	return write(c.t, name+".nomad.hcl", fmt.Sprintf(`job %q {
	  update { min_healthy_time = "1s" }
	  group "g" {
	    %s
	    network {
	      port "http" {}
	    }
	    task "t" {
	      driver = "onnx"
	      config {
	        %s
	      }
	    }
	  }
	}`, name, group, config))
}

// post sends a request to the gateway until the model is routed, and checks the response.
func (c *clinic) post(t *testing.T, path, body string, status int, parts ...string) string {
	t.Helper()
	var got int
	var text string
	c.await("a route for "+path, func() bool {
		got, text, _ = send(http.MethodPost, c.gateway()+path, nil, strings.NewReader(body))
		return got != http.StatusServiceUnavailable && got != http.StatusNotFound
	})
	if got != status {
		t.Fatalf("POST %s: got %d %s, want %d", path, got, text, status)
	}
	result{text: text}.has(t, parts...)
	return text
}

func (p *platform) fetch(path string) result {
	_, text, _ := send(http.MethodGet, p.gateway()+path, nil, nil)
	return result{text: text}
}

// TestFeaturesForModels runs examples/features with the real Feast, and then serves its features to other models.
func TestFeaturesForModels(t *testing.T) {
	rxtest.Require(t, rxtest.Part("features"))
	c := startClinic(t)
	c.run("test/e2e/testdata/features/variants.py", c.dir)
	const predict, first = "/v1/models/progression:predict", `{"instances": [1]}`
	var answer struct{ Predictions [][]float64 }
	text := c.post(t, predict, first, 200)
	rxtest.Must(t, json.Unmarshal([]byte(text), &answer))
	const service = "\nfeatures {\nservice = \"progression\"\n%s\n}"
	step := func(name string, f func(*testing.T)) {
		defer func() { c.t = t }()
		t.Run(name, func(t *testing.T) {
			c.t = t
			f(t)
		})
	}

	step("clients see the keys", func(t *testing.T) {
		c.fetch("/v2/models/progression").has(t, `"inputs":[{"name":"patient_id","datatype":"INT64","shape":[-1]}]`)
		c.fetch("/v2/models/progression/config").has(t, `"name":"patient_id"`)
		c.fetch("/v1/features").has(t, `"models":["progression:1"]`)
	})

	step("gRPC", func(t *testing.T) {
		conn, err := grpc.NewClient(c.addrs["gateway-addr"], grpc.WithTransportCredentials(insecure.NewCredentials()))
		rxtest.Must(t, err)
		defer conn.Close()
		key := oip.Tensor{Name: "patient_id", Datatype: oip.INT32, Shape: []int64{1}, Data: []byte{1, 0, 0, 0}}
		response, err := (&oip.GRPCClient{Conn: conn}).Infer(t.Context(), "progression", "",
			&oip.Request{Inputs: []oip.Tensor{key}})
		rxtest.Must(t, err)
		if got, _ := response.Outputs[0].Floats(); len(got) != 1 || math.Abs(got[0]-answer.Predictions[0][0]) > 1e-3 {
			t.Errorf("got %v, want %v as over REST", got, answer.Predictions[0])
		}
	})

	c.push("echo", "echo")
	step("misfits are refused", func(t *testing.T) {
		for features, want := range map[string]string{
			`service = "absent"`:                             `unknown feature service "absent" in project "clinic"`,
			"service = \"progression\"\nproject = \"other\"": `unknown Feast project "other"`,
			`service = "progression"`:                        `input "weight" is not a feature of service "progression"`,
			"service = \"progression\"\nrequest_inputs = [\"weight\"]\non_missing = \"nan\"": `cannot hold NaN`,
		} {
			job := c.job("misfit", "model = \"echo\"\nfeatures {\n"+features+"\n}", "")
			c.rxvision(1, "job", "run", job).has(t, want)
			c.nomad(1, "job", "validate", job).has(t, want)
			c.nomad(255, "job", "plan", job).has(t, want)
		}
	})

	const echo = "/v1/models/echo:predict"
	step("missing values and the cache", func(t *testing.T) {
		job := c.job("echo", "model = \"echo@live\"\nresponse_cache { enable = true }"+fmt.Sprintf(service,
			"request_inputs = [\"weight\"]\non_missing = \"nan\"\ndefaults = { \"body:age\" = -1 }"), "")
		c.rxvision(0, "model", "alias", "echo", "live", "1")
		c.rxvision(0, "job", "run", job)
		c.nomad(0, "job", "plan", job) // nothing changes
		c.post(t, echo, `{"instances": [{"patient_id": 999, "weight": 3}]}`, 200, `NaN`, `"body__age_out":-1`)
		const request = `{"instances": [{"patient_id": 2, "weight": 3}]}`
		for range 2 {
			c.post(t, echo, request, 200, `"bmi_out":[21.6]`, `"body__age_out":48`, `"weight_out":3`)
		}
		c.fetch("/metrics").has(t, `nv_cache_num_hits_per_model{model="echo"} 1`)

		// Only the online store gets this value, which the skew job must find later.
		c.run("-c", `import feast, pandas, sys
row = dict(patient_id=[2], age=[48], sex=[1], bmi=[30.5], pressure=[87.0], time=[pandas.Timestamp.now(tz="UTC")])
feast.FeatureStore(sys.argv[1]).write_to_online_store("body", pandas.DataFrame(row))`, c.dir)
		c.post(t, echo, request, 200, `"bmi_out":[30.5]`)
	})

	step("an alias cannot move to a misfit", func(t *testing.T) {
		c.push("echo", "photo")
		c.rxvision(1, "model", "promote", "echo", "live", "2", "--force").
			has(t, `does not fit the features of job "echo"`)
	})

	step("pipeline", func(t *testing.T) {
		c.rxvision(0, "job", "run", c.job("pipeline", `model = "pipeline"
			max_batch_size = 8
			input = [{ name = "columns", data_type = "TYPE_FP32", dims = [10] }]
			output = [{ name = "score", data_type = "TYPE_FP32", dims = [1] }]
			ensemble_scheduling {
			  step = [{
			    model_name = "progression", model_version = -1
			    input_map = { X = "columns" }, output_map = { variable = "score" }
			  }]
			}`+fmt.Sprintf(service, ""), ""))
		c.post(t, "/v1/models/pipeline:predict", first, 200, text)
	})

	step("photo", func(t *testing.T) {
		c.push("photo", "photo", "--features", "patient=age,sex", "--mean", "0,0,0", "--task", "embed")
		config := `model = "photo"` + fmt.Sprintf(service, `request_inputs = ["image"]`)
		c.rxvision(0, "job", "run", c.job("photo", config, ""))
		file := readGuideFile(t, rxtest.Path("examples/fashion/images/0000-9.png"))
		c.post(t, "/v1/models/photo/embed?patient_id=1", file, 200, ",59,2]")
		c.post(t, "/v1/models/photo/embed", file, 400, `query parameter \"patient_id\"`)
	})

	step("a canary gets its own order", func(t *testing.T) {
		c.push("progression", "reversed")
		job := strings.NewReplacer(`min_healthy_time = "1s"`, "min_healthy_time = \"1s\"\ncanary = 1",
			"network {", "meta { rx_canary_shadow = \"100%\" }\nnetwork {").
			Replace(readGuideFile(t, filepath.Join(c.dir, "serve.nomad.hcl")))
		c.nomad(0, "job", "run", "-detach", write(t, "canary.nomad.hcl", job))
		compared := regexp.MustCompile(`shadow_requests_total.*outcome="(same|different|failed)".* [1-9]`)
		var outcomes [][]string
		c.await("a copy reaches the canary", func() bool {
			c.post(t, predict, first, 200, text)
			outcomes = compared.FindAllStringSubmatch(c.fetch("/metrics").text, -1)
			return outcomes != nil
		})
		if slices.ContainsFunc(outcomes, func(o []string) bool { return o[1] != "same" }) {
			t.Errorf("got the outcomes %q, want only same", outcomes)
		}
	})

	step("the service gains a view with another key", func(t *testing.T) {
		c.run("-c", `import feast, pandas, sys
sys.path.insert(0, sys.argv[1])
import definitions as d
pandas.DataFrame(dict(ward_id=[1], beds=[3], time=[pandas.Timestamp.now(tz="UTC")])).to_parquet(d.DATA / "ward.parquet")
d.patient = feast.Entity(name="ward", join_keys=["ward_id"], value_type=feast.ValueType.INT64)
ward = d.view("ward", d.body.ttl, beds=d.Int64)
service = feast.FeatureService(name="progression", features=[d.body, d.blood, ward])
feast.FeatureStore(sys.argv[1]).apply([d.patient, ward, service])`, c.dir)
		c.await("the new view", func() bool { return strings.Contains(c.fetch("/v1/features").text, "ward:beds") })
		c.post(t, predict, first, 200, text)
	})

	step("skew", func(t *testing.T) {
		rxtest.Must(t, c.interrupt()) // the gateway writes its records
		report := c.run("jobs/platform/feast/skew.py", "--repo", c.dir, "--records", "file://"+c.records, "--examples", "9")
		report.has(t, "body:bmi of {'patient_id': 2}", "served 30.5, training sees 21.6")
		if n := strings.Count(report.text, "training sees"); n != 1 {
			t.Errorf("got %d differences, want 1:\n%s", n, report.text)
		}
		c.start()
		c.await("the gateway publishes the report", func() bool {
			return strings.Contains(c.fetch("/metrics").text,
				`rxvision_gateway_feature_skew_values{feature="body:bmi",outcome="different",project="clinic"} 1`)
		})
	})
}
