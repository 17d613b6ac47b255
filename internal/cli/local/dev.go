//go:build !laptop

package local

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Dev locates the processes that `rxvision dev` supervises. They are named "server", "agent", "gateway" and "mlflow".
type Dev struct {
	DataDir                            string
	ServerAddr, AgentAddr, GatewayAddr string // HTTP
	MLflowAddr                         string // of the proxy; "" unless MLflow is one of the processes
}

// Dir returns the directory of the processes' logs and status files.
func (d Dev) Dir() string { return filepath.Join(d.DataDir, "dev") }

// LogPath returns the path of a process's log.
func (d Dev) LogPath(child string) string {
	return filepath.Join(d.Dir(), child+".stderr.0")
}

// StatusFile returns the path of a process's status file.
func (d Dev) StatusFile(child string) string {
	return filepath.Join(d.Dir(), child+".status")
}

// Attach finds a process, even if `rxvision dev` was killed while starting it. It returns proc.ErrGone if the process
// is not running.
func (d Dev) Attach(ctx context.Context, name string) (*proc.Process, error) {
	id, err := proc.Find(ctx, d.StatusFile(name))
	if errors.Is(err, proc.ErrNotStarted) {
		return nil, proc.ErrGone
	}
	if err != nil {
		return nil, err
	}
	return proc.Attach(id)
}

// AwaitReady waits until the server is the leader, the node is ready and the gateway has routes.
func (d Dev) AwaitReady(ctx context.Context) error {
	type check struct {
		name, url string
		ok        func([]byte) bool
	}
	checks := []check{
		{
			"server", "http://" + d.ServerAddr + "/v1/status/leader", func(b []byte) bool {
				return strings.Contains(string(b), ":")
			},
		},
		// The agent reports "ok" once it is connected to the server.
		{
			"agent", "http://" + d.AgentAddr + "/health", func(b []byte) bool {
				return strings.Contains(string(b), `"message":"ok"`)
			},
		},
		{"gateway", "http://" + d.GatewayAddr + "/v2/health/ready", func([]byte) bool { return true }},
	}
	limit := time.Minute
	if d.MLflowAddr != "" {
		limit *= 5 // its first start compiles its code and creates its database
		checks = append(checks, check{"mlflow", "http://" + d.MLflowAddr + "/health", func([]byte) bool { return true }})
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for _, check := range checks {
		for {
			b, err := Get(ctx, check.url)
			if err == nil && check.ok(b) {
				break
			}
			if err == nil {
				err = fmt.Errorf("last response: %.200q", b)
			}
			if !sleep.For(ctx, 25*time.Millisecond) {
				if cause := context.Cause(ctx); !errors.Is(cause, context.DeadlineExceeded) {
					return cause
				}
				return fmt.Errorf("the %s did not become ready within %s (%w); see %s",
					check.name, limit, err, d.LogPath(check.name))
			}
		}
	}
	return nil
}

// ONNXProblem returns the reason why the node cannot serve models, or "" if none is known.
func (d Dev) ONNXProblem(ctx context.Context) string {
	var nodes []struct {
		Drivers map[string]struct {
			Healthy           bool
			HealthDescription string
		}
	}
	b, err := Get(ctx, "http://"+d.ServerAddr+"/v1/nodes")
	if err != nil || json.Unmarshal(b, &nodes) != nil {
		return "" // ACLs may deny the request
	}
	if len(nodes) != 1 || nodes[0].Drivers["onnx"].Healthy {
		return "" // if other nodes have joined, we cannot tell which node is ours
	}
	return nodes[0].Drivers["onnx"].HealthDescription
}

// Get returns up to 1 MiB of the response from a status endpoint. Any status other than 200 is an error.
func Get(ctx context.Context, url string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(io.LimitReader(resp.Body, 1<<20))
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s returned %s: %s", url, resp.Status, strings.TrimSpace(string(b)))
	}
	return b, err
}

// LastLine returns the last line of a log, for use in an error message.
func LastLine(path string) string {
	f, err := os.Open(path)
	if err != nil {
		return "no log"
	}
	defer f.Close()
	const tail = 4096
	if info, err := f.Stat(); err == nil && info.Size() > tail {
		if _, err := f.Seek(-tail, io.SeekEnd); err != nil {
			return "no log"
		}
	}
	b, err := io.ReadAll(io.LimitReader(f, tail))
	if err != nil {
		return "no log"
	}
	lines := strings.Split(strings.TrimSpace(string(b)), "\n")
	return lines[len(lines)-1]
}
