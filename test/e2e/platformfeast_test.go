package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// feastSources writes the Parquet files of examples/features for one patient, and a model that returns one feature.
const feastSources = `import sys, onnx, pandas
from onnx.helper import *
row = dict(patient_id=[1], time=[pandas.Timestamp.now(tz="UTC") - pandas.Timedelta(days=1)], age=[59], sex=[2])
row |= {name: [32.5] for name in "bmi pressure cholesterol ldl hdl ratio triglycerides glucose".split()}
for view in "body", "blood":
    pandas.DataFrame(row).to_parquet(f"{sys.argv[1]}/{view}.parquet")
x, y = (make_tensor_value_info(name, onnx.TensorProto.FLOAT, ["n"]) for name in ("doubled", "y"))
graph = make_graph([make_node("Identity", ["doubled"], ["y"])], "g", [x], [y])
onnx.save(make_model(graph, opset_imports=[make_opsetid("", 13)], ir_version=8), sys.argv[1] + "/model.onnx")`

// feastOnDemand adds a view that only Feast's server can compute.
const feastOnDemand = `
from feast.on_demand_feature_view import on_demand_feature_view

@on_demand_feature_view(sources=[body], schema=[Field(name="doubled", dtype=Float32)], mode="pandas")
def derived(rows):
    return (rows["bmi"] * 2).astype("float32").to_frame("doubled")

progression = FeatureService(name="progression", features=[body, blood, derived])
`

// TestPlatformFeast adds Feast to the platform's jobs, and serves a model with a feature that passes through
// all of them.
func TestPlatformFeast(t *testing.T) {
	rxtest.Require(t, rxtest.Part("platform"))
	p := startPlatformJobs(t, "--stand-in")
	bin := rxtest.Path("out/tools/feast/bin")
	dir := filepath.Join(p.dir, "clinic")
	p.shell(fmt.Sprintf(`install -d -m 777 %[1]s %[1]s/records; %[2]s/python -c '%[3]s' %[1]s`, dir, bin, feastSources))
	definitions := readGuideFile(t, rxtest.Path("examples/features/definitions.py")) + feastOnDemand
	rxtest.Must(t, os.WriteFile(filepath.Join(dir, "definitions.py"), []byte(definitions), 0o600))

	// Feast runs as root here, because other users may not be able to read the test's Python.
	settings := fmt.Sprintf(`export NOMAD_VAR_feast_bin=%s NOMAD_VAR_feast_user=root
		export NOMAD_VAR_feast_env='{CLINIC_DATA = %q}'
		export NOMAD_VAR_feast_projects='{clinic = {source = "file://%[2]s/definitions.py", db = 1}}'
		export NOMAD_VAR_feast_records=file://%[2]s/records
		export NOMAD_VAR_feast_registry_addr=127.0.0.1:7650 NOMAD_VAR_feast_redis_addr=127.0.0.1:7659
		export NOMAD_VAR_feast_server_host=127.0.0.1 NOMAD_VAR_gateways=1
		export NOMAD_VAR_gateway_args='["--record-to=file://%[2]s/records", "--record-share=1"]'
		`, bin, dir)
	p.shell(settings + "./install.sh " + p.dir + "/region localhost")
	p.runPeriodic("rxvision-feast-materialize")

	// After a promotion, the registry says that the rows are materialized, but the online store is empty.
	const redis = `REDISCLI_AUTH=$(vault kv get -field=password rxvision-kv/feast-redis) ` +
		`redis-cli --tls --insecure -p 7659 --user feast -n 1 `
	p.shell(redis + "flushdb; nomad job periodic force -detach rxvision-feast-materialize")
	p.await("the online store to be filled again", func() error {
		_, err := p.try(redis + "get rxvision:materialized:clinic | grep complete")
		return err
	})

	p.region("rxvision model push progression " + dir + "/model.onnx")
	region := "source " + p.dir + "/region/env; "
	p.await("the servers to accept the job", func() error {
		_, err := p.try(region + "rxvision job run ../../examples/features/serve.nomad.hcl")
		return err
	})
	p.await("a prediction and its record", func() error {
		_, err := p.try(region + `curl -sS --cacert "$NOMAD_CACERT" -H "X-Nomad-Token: $NOMAD_TOKEN" \
			-d '{"instances": [1]}' https://localhost:8443/v1/models/progression:predict | tee /dev/stderr | grep -F '[65]'
			grep -rq derived__doubled ` + dir + "/records")
		return err
	})
	log := p.runPeriodic("rxvision-feast-skew")
	result{text: log}.matches(t, `derived:doubled +[1-9]\d* +0 `)

	const stranger = `curl -sk -o /dev/null -w '%{http_code}' -d {} https://127.0.0.1:7661/get-online-features`
	if got := p.shell(stranger); got != "401" {
		t.Errorf("Feast's server responded to a stranger with %s, want 401", got)
	}
	const password = `$(vault kv get -field=password rxvision-kv/feast_reader-%s) `
	for script, want := range map[string]string{
		"PGPASSWORD=" + fmt.Sprintf(password, "database") +
			"psql -h 127.0.0.1 -p 7650 -U feast_reader -c 'DELETE FROM feature_views' feast": "permission denied for table",
		"REDISCLI_AUTH=" + fmt.Sprintf(password, "redis") +
			"redis-cli --tls --insecure -p 7659 --user feast_reader flushall": "NOPERM",
	} {
		if got := p.shell(script + " 2>&1 || true"); !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q", script, got, want)
		}
	}

	p.checkBackupJobs(settings, "feast, jobs, postgres")
}

// runPeriodic runs a periodic job of the platform now, waits until a run has succeeded, and returns its output.
func (p *platformJobs) runPeriodic(name string) (log string) {
	p.shell("nomad job periodic force -detach " + name)
	p.await(name+" to succeed", func() (err error) {
		log, err = p.try(`id=$(nomad operator api /v1/allocations | jq -er 'map(select(
			(.JobID | startswith("` + name + `/")) and .ClientStatus == "complete"))[0].ID'); nomad alloc logs "$id"`)
		return err
	})
	return log
}
