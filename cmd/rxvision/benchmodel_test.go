package main

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// startWorker runs a worker until the test ends and returns its address.
func startWorker(t *testing.T, file, model string) string {
	t.Helper()
	addr := rxtest.FreeAddr(t)
	startServing(t, &oip.Client{BaseURL: "http://" + addr}, nil, "worker", "--file", file,
		"--model", model, "--listen", addr)
	return addr
}

// lockedWriter lets goroutines write to one buffer.
type lockedWriter struct {
	mu sync.Mutex
	to io.Writer
}

func (w *lockedWriter) Write(b []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.to.Write(b)
}

// startServing is like startCommand for a command that serves models. It waits until the client reports that the server
// is ready.
func startServing(t *testing.T, client *oip.Client, output *bytes.Buffer, args ...string) {
	t.Helper()
	startCommand(t, client.Ready, output, append(args, "--ort-library", onnxtest.Library(t))...)
}

// startCommand starts a command that runs until the test ends, and polls the up callback until it succeeds. The
// command writes to the output buffer, which may be read after the command exits.
func startCommand(t *testing.T, up func(context.Context) error, output *bytes.Buffer, args ...string) {
	t.Helper()
	if output == nil {
		output = new(bytes.Buffer)
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
	exited := make(chan int, 1)
	both := &lockedWriter{to: output} // stdout and stderr
	go func() { exited <- run(ctx, args, both, both) }()
	t.Cleanup(func() {
		cancel()
		if code := <-exited; code != cli.ExitOK {
			t.Errorf("%s exited with code %d: %s", args[0], code, output.String())
		}
	})
	defer http.DefaultClient.CloseIdleConnections()
	for up(t.Context()) != nil {
		select {
		case code := <-exited:
			exited <- code
			t.Fatalf("%s exited with code %d", args[0], code)
		case <-time.After(10 * time.Millisecond):
		}
	}
}

// TestBenchModel runs short benchmarks against a real worker.
func TestBenchModel(t *testing.T) {
	addr := startWorker(t, onnxtest.Identity(onnxtest.Float, []int64{-1, -1}).Write(t), "echo")
	dir := t.TempDir()
	plot := filepath.Join(dir, "plot.svg")
	figures := filepath.Join(dir, "figures.json")
	for name, test := range map[string]struct {
		args string
		want []string // substrings of the output
	}{
		"closed loop": {
			"echo --shape x:1x8 --concurrency 1,3 --plot " + plot + " --out " + figures,
			[]string{"x FP32 1x8", "echo serves", "requests/s at"},
		},
		"open loop": {"echo --shape x:1x8 --body json --rate 50,100", []string{"echo sustains"}},
		"ramp":      {"echo --shape x:1x8 --ramp", []string{"echo sustains"}},
	} {
		t.Run(name, func(t *testing.T) {
			var code int
			var out string
			for _, each := range []string{"100ms", "1s", "5s"} { // one stall of the machine can fill a short step
				code, out = runCombined(t,
					append([]string{"bench", "--address", addr, "--each", each}, strings.Fields(test.args)...)...)
				if !strings.Contains(out, "did not sustain") {
					break
				}
			}
			for _, want := range test.want {
				if code != cli.ExitOK || !strings.Contains(out, want) {
					t.Errorf("got exit code %d, want success and %q in: %s", code, want, out)
				}
			}
		})
	}
	for file, want := range map[string]string{plot: "</svg>", figures: "echo binary, 3 clients: requests/s"} {
		if b, err := os.ReadFile(file); err != nil || !bytes.Contains(b, []byte(want)) {
			t.Errorf("%s does not contain %q: %v", file, want, err)
		}
	}
	for args, want := range map[string]string{
		"other --address " + addr: `no model "other" here`,
		"echo --address " + addr: "input x has the variable shape ?x?: " +
			"specify a shape with --shape x:",
		"echo --shape x:1xa --shape y:1 --address " +
			addr: "want NAME:1x3x48x192\n--shape \"y:1\": the model has no input \"y\"",
		"echo --body xml --concurrency 0 --rate -1": "--body \"xml\": use json, binary, grpc\n--concurrency 0: " +
			"use 1 to 4096\n--rate -1",
		"echo --address 127.0.0.1:1": "http://127.0.0.1:1 cannot be reached",
	} {
		code, out := runCombined(t, append([]string{"bench"}, strings.Fields(args)...)...)
		if code != cli.ExitError || !strings.Contains(out, want) {
			t.Errorf("%s: code %d: %s", args, code, out)
		}
	}
}

// TestBenchModelToken checks that bench sends the user's token and suggests a fix if the token is rejected.
func TestBenchModelToken(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.WriteHeader(http.StatusForbidden)
		_, _ = w.Write([]byte(`{"error":"token ` + r.Header.Get("X-Nomad-Token") + ` may not"}`))
	}))
	defer s.Close()
	t.Setenv("NOMAD_TOKEN", "secret")
	code, out := runCombined(t, "bench", "fashion", "--address", s.URL)
	if code != cli.ExitError || !strings.Contains(out, "token secret may not; set NOMAD_TOKEN") {
		t.Errorf("code %d: %s", code, out)
	}
}
