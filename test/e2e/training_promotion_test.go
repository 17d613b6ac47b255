package e2e

import (
	"net"
	"os"
	"os/exec"
	"syscall"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestTrainingPromotion promotes a standby whose MLflow lacks the last changes, as after the loss of a site. MLflow's
// database is SQLite here, so that the test can choose what is lost.
func TestTrainingPromotion(t *testing.T) {
	rxtest.Require(t, rxtest.Part("training"))
	dir := t.TempDir()
	spawn := func(program string, args ...string) {
		cmd := exec.Command(program, args...)
		cmd.Dir = dir
		cmd.Env = append(os.Environ(), raceOptions, "MLFLOW_DISABLE_TELEMETRY=true", "MLFLOW_MODEL_CATALOG_URI=",
			"MLFLOW_SERVER_ENABLE_JOB_EXECUTION=false")
		cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		rxtest.Must(t, cmd.Start())
		t.Cleanup(func() {
			_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGTERM)
			_ = cmd.Wait()
		})
	}
	address := freeAddr(t)
	host, port, _ := net.SplitHostPort(address)
	spawn(rxtest.Path("out/tools/python/bin/python"), "-m", "mlflow", "server", "--workers=1", "--host", host,
		"--port", port, "--allowed-hosts", address, "--backend-store-uri=sqlite:///"+dir+"/mlflow.db")

	b := newBackup(t)
	site := func(name, role string) *siteServer {
		return b.site(name, role, 1, "--mlflow-url", "http://"+address, "--mlflow-addr", freeAddr(t))[0].start()
	}
	east := site("east", "backup")
	west := site("west", "standby")
	spawn(binary, "agent", "--data-dir", t.TempDir(), "--server", east.rpc+","+west.rpc, "--http-addr", freeAddr(t),
		"--stop-tasks-on-exit", "--ort-library", ortLibrary(t))
	py := newMLflowClient(t, "MLFLOW_TRACKING_URI=http://"+address)
	b.await("MLflow answers", func() bool {
		_, _, err := send("GET", "http://"+address+"/health", nil, nil)
		return err == nil
	})
	type aliases struct{ Champion, Spare, Next int }
	served := func(s *siteServer) aliases {
		var model struct{ Aliases aliases }
		s.get("/v1/models/linear", &model)
		return model.Aliases
	}
	awaitServed := func(s *siteServer, want aliases) {
		t.Helper()
		b.await("the aliases follow MLflow", func() bool { return served(s) == want })
	}

	py.run(`import sqlite3
alias = lambda name, version: client.set_registered_model_alias("linear", name, version)
alias("champion", register("linear", linear(2)))`)
	east.rxvision(0, "model", "link", "linear")
	awaitServed(east, aliases{Champion: 1})
	py.run(`alias("spare", register("linear", linear(3))); alias("champion", 2)`)
	awaitServed(east, aliases{Champion: 2, Spare: 2})
	py.run(`client.delete_registered_model_alias("linear", "spare")`)
	awaitServed(east, aliases{Champion: 2})

	// The other site's database gets this far. It misses a rollback, a new alias, and a new version.
	py.run(`live, copy = sqlite3.connect(%q), sqlite3.connect(":memory:"); live.backup(copy)`, dir+"/mlflow.db")
	py.run(`alias("champion", 1); alias("spare", 2); alias("next", register("linear", linear(4)))`)
	before := aliases{Champion: 1, Spare: 2, Next: 3}
	awaitServed(east, before)
	east.awaitShipped()
	east.kill()
	py.run(`copy.backup(live)`)
	west.rxvision(0, "recovery", "promote", "--old-site-stopped")

	west.awaitReport("1 of 1 linked models are reconciled", "MLflow lacks the versions of linear@next")
	if got := served(west); got != before {
		t.Errorf("after the promotion, the aliases are %+v, want %+v", got, before)
	}
	py.expect(`["champion=1", "spare=2"]`,
		`sorted(f"{k}={v}" for k, v in client.get_registered_model("linear").aliases.items())`)

	// MLflow reuses the lost number for other weights, which become a new version here.
	py.expect("3", `register("linear", linear(5))`)
	py.run(`alias("next", 3)`)
	awaitServed(west, aliases{Champion: 1, Spare: 2, Next: 4})
}
