package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestPushFolder pushes weights with the command, and runs a server that starts only if it finds them.
func TestPushFolder(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	p := newPlatform(t)
	p.start()
	dir := t.TempDir()
	for name, content := range map[string]string{"m.gguf": "weights", "copy": "weights", "empty": "", ".hidden": "x"} {
		rxtest.Must(t, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600))
	}
	want := func(text string, code int, args ...string) {
		t.Helper()
		p.rxvision(code, args...).has(t, text)
	}

	want("uploaded 7 B", 0, "model", "push", "Org/M", dir)
	want("uploaded 7 B", 0, "model", "push", "Org/M", dir, "--resend")
	rxtest.Must(t, os.WriteFile(filepath.Join(dir, "config.json"), []byte("{}"), 0o600))
	want("uploaded 2 B", 0, "model", "push", "Org/M", dir)
	want("config.json", 0, "model", "show", "Org/M")
	want("is a folder of weights", 1, "job", "run", write(t, "onnx.hcl", `job "j" {
  task "t" {
    driver = "onnx"
    config { model = "Org/M" }
  }
}`))

	program, err := os.Executable()
	rxtest.Must(t, err)
	p.rxvision(0, "job", "run", write(t, "own.hcl", fmt.Sprintf(`job "own" {
  update { min_healthy_time = "1ms" }
  task "t" {
    driver = "raw_exec"
    env { WEIGHTS = "${RXVISION_MODEL_DIR}/m.gguf" }
    config {
      command = "sh"
      args = [
        "-c", "grep weights $WEIGHTS && test -e $0 && exec $@", "${RXVISION_MODEL_DIR}/empty",
        %q, %q, "${RX_MODEL_HOST}:${RX_MODEL_PORT}",
      ]
    }
    resources { memory = 512 }
    meta {
      rx_model          = "Org/M"
      rx_model_protocol = "openai"
    }
  }
}`, program, modelServerCommand)))
	readyReplica(t, p.get, "own")

	var version struct{ Digest string }
	var nodes []struct{ ID string }
	p.get("/v1/models/Org--M/versions/2", &version)
	p.get("/v1/nodes", &nodes)
	p.await("the node lists the model", func() bool {
		var node json.RawMessage
		p.get("/v1/node/"+nodes[0].ID, &node)
		return strings.Contains(string(node), strings.TrimPrefix(version.Digest, "sha256:")[:12])
	})
}
