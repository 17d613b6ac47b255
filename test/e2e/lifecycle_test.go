package e2e

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// TestModelLifecycle promotes, rolls back and deletes the versions of a model that a job serves by an alias.
func TestModelLifecycle(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	p := newPlatform(t)
	p.start()
	model, err := os.ReadFile(filepath.Join(root, "examples/fashion/fashion.onnx"))
	rxtest.Must(t, err)
	for _, docString := range []string{"1", "2", "3"} {
		p.rxvision(0, "model", "push", "fashion", write(t, "m.onnx", string(model)+"\x32\x01"+docString))
	}
	p.rxvision(0, "model", "push", "fashion",
		write(t, "m.onnx", string(onnxtest.Identity(onnxtest.Float, []int64{-1, 2}).Bytes())))
	p.rxvision(0, "model", "promote", "fashion", "champion", "1")
	p.rxvision(0, "job", "run", write(t, "job.hcl", `job "shop" {
  group "g" {
    update {
      canary           = 1
      min_healthy_time = "0s"
    }
    task "t" {
      driver = "onnx"
      config { model = "fashion@champion" }
    }
  }
}`))
	serves := func(version int) {
		t.Helper()
		p.await("the alias serves its version", func() bool {
			r := p.rxvision(0, "infer", "fashion@champion", "--json", "examples/fashion/images/0000-9.png")
			return strings.Contains(strings.ToLower(r.text), fmt.Sprintf(`"version": %d`, version))
		})
	}
	// move runs a command that moves the alias, and ends its deployment once the canary is healthy.
	move := func(verdict string, args ...string) result {
		t.Helper()
		done := make(chan result, 1)
		go func() { done <- p.command(binary, append([]string{"model"}, args...)...) }()
		p.await("the deployment is decided", func() bool {
			var d struct {
				ID, Status string
				TaskGroups map[string]struct{ HealthyAllocs, DesiredCanaries int }
			}
			p.get("/v1/job/shop/deployment", &d)
			if g := d.TaskGroups["g"]; d.Status != "running" || g.DesiredCanaries == 0 || g.HealthyAllocs == 0 {
				return false
			}
			status, _, err := send(http.MethodPut, p.http()+"/v1/deployment/"+verdict+"/"+d.ID, nil,
				strings.NewReader(`{"DeploymentID":"`+d.ID+`","All":true}`))
			return err == nil && status == http.StatusOK
		})
		return <-done
	}

	p.rxvision(1, "model", "promote", "fashion", "champion").has(t, "would break the clients", "--force")
	failed := move("fail", "promote", "fashion", "champion", "2")
	failed.has(t, "the alias is back at version 1")
	serves(1)
	promoted := move("promote", "promote", "fashion", "champion", "3")
	serves(3)
	p.rxvision(1, "model", "delete", "fashion", "3").has(t, "is in use")
	rolledBack := move("promote", "rollback", "fashion", "champion")
	serves(1)
	if failed.code != 1 || promoted.code != 0 || rolledBack.code != 0 {
		t.Errorf("want exit codes 1, 0 and 0, got %+v, %+v and %+v", failed, promoted, rolledBack)
	}
	p.rxvision(0, "model", "history", "fashion").matches(t, `rollback +3 +1 +anonymous +successful`,
		`automatic rollback +2 +1`, `promote +1 +2 +anonymous +rolled back; job shop in default: failed`)

	p.rxvision(0, "__complete", "model", "rollback", "f").has(t, "fashion\n")
	p.rxvision(0, "model", "delete", "fashion", "4")
	p.rxvision(0, "model", "retain", "fashion", "--versions", "1").has(t, "before: 3, now: 2")
	p.rxvision(1, "model", "delete", "fashion", "--all").has(t, "is in use")
	p.rxvision(0, "job", "stop", "shop")
	p.await("the model is deleted", func() bool {
		return p.command(binary, "model", "delete", "fashion", "--all").code == 0
	})
}

// TestCLIExplainsFailures checks that the commands show why a task failed, and that its output cannot control them.
func TestCLIExplainsFailures(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	p := newPlatform(t)
	p.start()
	job := func(name, driver, config string) string {
		return write(t, "job.hcl", fmt.Sprintf(`job %q {
  type = "batch"
  group "g" {
    restart { attempts = 0 }
    reschedule { attempts = 0 }
    task "t" {
      driver = %q
      config {
        %s
      }
    }
  }
}`, name, driver, config))
	}

	p.rxvision(1, "job", "run", job("nope", "exec", `command = "/bin/nope"`)).
		has(t, "task t of group g failed", "/bin/nope")
	for _, command := range []string{"status", "explain"} {
		p.rxvision(0, "job", command, "nope").has(t, "/bin/nope")
	}

	p.rxvision(0, "job", "run", "--detach", job("loud", "exec", `command = "/bin/sh"
        args = ["-c", "echo fine; printf 'bad\\033]0;title\\007 luck' >&2; exit 3"]`))
	p.await("the task has failed", func() bool {
		return strings.Contains(p.rxvision(0, "job", "status", "loud").text, "task t of group g failed")
	})
	for command, code := range map[string]int{"status": 0, "explain": 0, "logs": 0, "logs -f": 3} {
		r := p.rxvision(code, append([]string{"job"}, strings.Fields(command+" loud")...)...)
		r.has(t, "stdout | fine", `stderr | bad\x1b]0;title\a luck`)
	}
	p.rxvision(0, "job", "status", "loud", "--json").has(t, `"Failures"`, "Exit Code: 3")

	p.rxvision(2, "job", "run", job("plugin", "qemu", `image_path = "x"`)).has(t, `missing drivers: "qemu"`)
	p.rxvision(0, "__complete", "job", "logs", "lo").has(t, "loud\n")
	p.rxvision(0, "--version").has(t, p.rxvision(0, "version").text)
	id := strings.Fields(strings.Split(p.rxvision(0, "node", "status").text, "\n")[1])[0]
	p.rxvision(0, "node", "status", id).matches(t, `^status +ready`, `^exec +true`)
}
