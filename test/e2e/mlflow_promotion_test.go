package e2e

import (
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/blob/s3test"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// An mlflowSite is a server with an MLflow and a bucket of its own.
type mlflowSite struct {
	*siteServer
	mlflow                    *exec.Cmd
	database, upstream, proxy string
}

// newMLflowSite starts the server, but not MLflow. The directory boto has the library boto3.
func newMLflowSite(b *backup, name, role, boto string) *mlflowSite {
	s := &mlflowSite{database: filepath.Join(b.t.TempDir(), "db"), upstream: freeAddr(b.t), proxy: freeAddr(b.t)}
	bucket := s3test.Start(b.t, name)
	s.siteServer = b.site(name, role, 1, "--mlflow-url=http://"+s.upstream, "--mlflow-addr="+s.proxy,
		"--mlflow-artifacts="+bucket+"&prefix=mlflow/", "--min-heartbeat-ttl=10m")[0].start()

	_, endpoint, _ := strings.Cut(bucket, "endpoint=")
	host, port, _ := net.SplitHostPort(s.upstream)
	s.mlflow = exec.Command(rxtest.Path("out/tools/python/bin/python"), "-m", "mlflow", "server", "--workers=1",
		"--enable-workspaces", "--host="+host, "--port="+port, "--allowed-hosts=*",
		"--backend-store-uri=sqlite:///"+s.database, "--artifacts-destination=s3://"+name+"/mlflow")
	s.mlflow.Dir = filepath.Dir(s.database)
	s.mlflow.Env = append(os.Environ(), "PYTHONPATH="+boto, "MLFLOW_S3_ENDPOINT_URL="+endpoint,
		"MLFLOW_DISABLE_TELEMETRY=true", "MLFLOW_MODEL_CATALOG_URI=", "MLFLOW_SERVER_ENABLE_JOB_EXECUTION=false")
	s.mlflow.Env = slices.DeleteFunc(s.mlflow.Env, func(v string) bool { return v == "AWS_PROFILE=" }) // boto3 refuses it
	return s
}

// background runs a command and its children until the test ends. They log to the server's output.
func (s *mlflowSite) background(cmd *exec.Cmd) {
	cmd.Stderr = s.out
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	rxtest.Must(s.t, cmd.Start())
	s.t.Cleanup(func() {
		_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGTERM)
		_ = cmd.Wait()
	})
}

// use returns a platform whose commands go to this site, once its MLflow responds.
func (s *mlflowSite) use(py *mlflowClient) *mlflowPlatform {
	py.run(`mlflow.set_tracking_uri("http://%s"); client = mlflow.MlflowClient()`, s.proxy)
	for end := time.Now().Add(10 * time.Minute); ; time.Sleep(time.Second) { // longer than await allows
		status, text, err := send(http.MethodGet, "http://"+s.proxy+"/health", nil, nil)
		if status == http.StatusOK {
			break
		}
		if time.Now().After(end) {
			s.t.Fatalf("MLflow does not respond: %d %s %v", status, text, err)
		}
	}
	return &mlflowPlatform{&platform{t: s.t, addrs: map[string]string{"http-addr": s.http}}, py}
}

// TestTrainingAfterPromotion loses a site with MLflow's bucket. The other site's MLflow has an earlier copy of the
// database, which lacks a version, a move of an alias, a registered model, and the run of a task that survives.
func TestTrainingAfterPromotion(t *testing.T) {
	rxtest.Require(t, rxtest.Part("training"))
	b := newBackup(t)
	boto := t.TempDir()
	b.run("sh", nil, 0, "-ec", `python3 -m venv "$0/env"; "$0/env/bin/pip" install -q --no-compile -t "$0" boto3==1.45.8`,
		boto)
	east := newMLflowSite(b, "east", "backup", boto)
	west := newMLflowSite(b, "west", "standby", boto)
	east.background(east.mlflow)
	west.background(exec.Command(binary, "agent", "--data-dir", t.TempDir(), "--server", east.rpc+","+west.rpc,
		"--http-addr", freeAddr(t), "--raw-exec", "--allow-unisolated", "--stop-tasks-on-exit",
		"--ort-library", ortLibrary(t)))
	p := east.use(newMLflowClient(t))
	accept := func(model string, scale, version int) {
		t.Helper()
		p.py.expect(fmt.Sprint(version), fmt.Sprintf(`register(%q, linear(%d))`, model, scale))
		p.py.run(`client.set_registered_model_alias(%q, "champion", %d)`, model, version)
		p.rxvision(0, "model", "link", model)
		p.eventually(`"accepted as @champion"`,
			fmt.Sprintf(`client.get_model_version(%q, %d).tags["rxvision.result"]`, model, version))
	}

	// 1. What both sites have. Only MLflow has the files of version 2.
	accept("linear", 3, 1)
	p.py.expect("2", `register("linear", linear(4))`)
	p.py.run(`import sqlite3; sqlite3.connect(%q).backup(sqlite3.connect(%q))`, east.database, west.database)
	west.background(west.mlflow)

	// 2. What MLflow loses.
	accept("linear", 5, 3)
	accept("lost", 6, 1)
	state := t.TempDir()
	const pause = "3" // seconds between metrics, so that a slow MLflow catches up after the outage
	p.submit("train", "-B", rxtest.Path("test/e2e/testdata/mlflow/train.py"), state, pause)
	logs := `"loss" in ` + runsOf("train") + `[0].data.metrics`
	p.eventually("true", logs)
	files := p.py.run(`uri = client.get_model_version_download_uri("lost", 1)
result = 4 * len(mlflow.artifacts.list_artifacts(uri))`)
	east.awaitReport("the backup has the " + files + " files")
	west.awaitReport("this site has " + files + " files")
	b.run(binary, nil, 0, "recovery", "drill", "--skip=keys,certificates,models").has(t, "read "+files+" of MLflow's")
	east.awaitShipped()
	east.kill()
	west.rxvision(0, "recovery", "promote", "--old-site-stopped")

	// 3. The served aliases stay, a reused number gets its own weights, and the restored files can be served.
	p = west.use(p.py)
	west.awaitReport("MLflow lacks the versions of linear@champion", "1 of 2 linked", "MLflow had at site west")
	p.rxvision(0, "model", "show", "linear").has(t, "champion=2")
	p.py.expect("{}", `dict(client.get_registered_model("linear").aliases)`)
	accept("linear", 7, 3)
	p.rxvision(0, "model", "show", "linear").has(t, "champion=3")
	p.setChampion("2")
	p.eventually(`"linear:4"`, `client.get_model_version("linear", 2).tags["rxvision.version"]`)
	p.py.expect("1", `register("lost", linear(8))`)
	west.awaitReport("2 of 2 linked")
	p.rxvision(0, "model", "show", "lost").has(t, "champion=1")

	// 4. The task, which may not restart, goes on in a new run and registers its result.
	p.eventually("true", logs)
	west.awaitReport("the backup has 1 of 1 checkpoint") // after a promotion, its directory is stored as it is
	rxtest.Must(t, os.WriteFile(filepath.Join(state, "finish"), nil, 0o600))
	p.eventually(`["FINISHED", "FINISHED"]`, "[r.info.status for r in "+runsOf("train")+"]")
	p.py.expect("true", `client.get_model_version("linear", 4).run_id == `+runsOf("train")+`[0].info.run_id`)
	west.awaitReport("the backup has 2 of 2 checkpoints")
}
