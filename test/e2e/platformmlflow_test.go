package e2e

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/rxvision/rxvision/internal/blob/s3test"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// startBucket starts an S3 server with the bucket "models" in the platform's network, and returns its address.
func (p *platformJobs) startBucket() string {
	_, endpoint, _ := strings.Cut(s3test.StartWith(p.t, "models", func(id, _ string) bool { return id == "KEY" }),
		"endpoint=")
	target, err := url.Parse(endpoint)
	rxtest.Must(p.t, err)
	s := &httptest.Server{Config: &http.Server{Handler: httputil.NewSingleHostReverseProxy(target)}}
	rxtest.Must(p.t, p.inNetwork(func() (err error) {
		s.Listener, err = net.Listen("tcp", "127.0.0.1:0")
		return err
	}))
	s.Start()
	p.t.Cleanup(s.Close)
	return s.URL
}

// checkMLflow adds MLflow to the running platform, and uses it with the real client through HAProxy.
func (p *platformJobs) checkMLflow() {
	env := filepath.Join(p.t.TempDir(), "mlflow")
	install := exec.Command("sh", "-ec", `python3 -m venv "$0"; "$0/bin/pip" install -q --no-deps --no-compile -r "$1"
		"$0/bin/pip" install -q --no-compile psycopg[binary]==3.3.11 boto3==1.45.8`,
		env, rxtest.Path("internal/cli/local/mlflow-requirements.txt"))
	if out, err := install.CombinedOutput(); err != nil {
		p.t.Fatalf("install MLflow: %v\n%s", err, out)
	}
	// MLflow runs as root here, because other users may not be able to read the test's Python.
	settings := fmt.Sprintf(`export NOMAD_VAR_mlflow_artifacts=s3://models/mlflow NOMAD_VAR_mlflow=%s/bin/mlflow
		export NOMAD_VAR_mlflow_user=root NOMAD_VAR_mlflow_url=https://127.0.0.1:7655
		export NOMAD_VAR_mlflow_secret=rxvision-kv/data/blobs NOMAD_VAR_mlflow_env='{MLFLOW_S3_ENDPOINT_URL = %q}'
		`, env, p.startBucket())
	p.shell(settings + "vault kv put rxvision-kv/blobs access_key=KEY secret_key=marker\n" +
		"./install.sh " + p.dir + "/region localhost")
	const proxy = "https://localhost:7649"
	p.await("all servers to proxy MLflow", func() error {
		if _, err := p.try("nomad job status rxvision-servers | grep -q '^Status *= successful'"); err != nil {
			return err
		}
		_, err := p.call(http.MethodGet, proxy+"/api/2.0/mlflow/experiments/search?max_results=1", nil)
		return err
	})

	p.region(`export MLFLOW_TRACKING_URI=` + proxy + ` MLFLOW_TRACKING_TOKEN=$NOMAD_TOKEN MLFLOW_DISABLE_TELEMETRY=true
		MLFLOW_TRACKING_SERVER_CERT_PATH=$NOMAD_CACERT ` + env + `/bin/python -c '
import mlflow
with mlflow.start_run() as run:
    mlflow.log_metric("loss", 1)
    mlflow.log_text("flavors: {onnx: {data: fashion.onnx}}", "model/MLmodel")
    mlflow.log_artifact("../../examples/fashion/fashion.onnx", "model")
client = mlflow.MlflowClient()
client.create_registered_model("imported")
client.create_model_version("imported", run.info.artifact_uri + "/model", run.info.run_id)
client.set_registered_model_alias("imported", "champion", "1")'`)
	p.await("the model to be imported", func() error {
		_, err := p.try("source " + p.dir + "/region/env; rxvision model link imported | tee /dev/stderr | " +
			"grep -E 'champion +1 +1'")
		return err
	})

	status := `curl -sk -o /dev/null -w '%{http_code}' `
	for _, address := range []string{proxy, "https://127.0.0.1:7655"} {
		if got := p.shell(status + address + "/api/2.0/mlflow/registered-models/search"); got != "401" {
			p.t.Errorf("%s responded to a stranger with %s, want 401", address, got)
		}
	}
	out, err := p.try(`eval "$(vault read -format=json rxvision-database/creds/jobs |
		jq -r '.data | "export PGUSER=\(.username) PGPASSWORD=\(.password)"')"; psql -h 127.0.0.1 -p 7650 -c '' mlflow`)
	if err == nil || !strings.Contains(err.Error(), "permission denied for database") {
		p.t.Errorf("a job's user opens MLflow's database: %s, %v", out, err)
	}

	p.checkBackupJobs(settings, "jobs, mlflow, postgres")
}
