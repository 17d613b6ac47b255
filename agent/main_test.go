package agent

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.uber.org/goleak"

	"github.com/rxvision/rxvision/agent/render"
	"github.com/rxvision/rxvision/agent/unprivileged"
	"github.com/rxvision/rxvision/agent/unprivileged/download"
	"github.com/rxvision/rxvision/internal/interpolate"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestMain lets the test binary double as a model server ("worker") and as an agent that tests can kill
// ("agent-child").
func TestMain(m *testing.M) {
	proc.Main()
	interpolate.Main()
	render.Main()
	download.Main()
	unprivileged.Main(download.OpenBucket)
	if len(os.Args) > 1 {
		switch os.Args[1] {
		case "worker":
			os.Exit(fakeWorker(os.Args[2:]))
		case argHoard:
			os.Exit(hoardMain(os.Args[2], os.Args[3]))
		case "agent-child":
			os.Exit(agentChild(os.Args[2]))
		}
	}
	goleak.VerifyTestMain(m, goleak.Cleanup(func(code int) {
		for _, mount := range []string{"/sys/fs/cgroup", "/sys/fs/cgroup/unified"} {
			_ = os.Remove(filepath.Join(mount, testCgroup)) // fails if a test left something behind
		}
		os.Exit(code)
	}))
}

// mayRunUnisolated lets the quick tier run workers on a host that cannot isolate them, as `rxvision dev` does.
var mayRunUnisolated = rxtest.ByTier(true, false, false)

// testCgroup separates this test process's tasks from others on the machine.
var testCgroup = fmt.Sprintf("rxvision-test-%d.slice", os.Getpid())

func flagValue(args []string, name string) string {
	if i := slices.Index(args, name); i >= 0 && i+1 < len(args) {
		return args[i+1]
	}
	return ""
}

// fakeWorker is a fake model server. The content of the model file selects its behavior: "crash" causes an immediate
// segmentation fault, and "never" keeps it from becoming ready. POST /unready, /ready and /crash change its state at
// run time.
func fakeWorker(args []string) int {
	model, err := os.ReadFile(flagValue(args, "-file"))
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	if slices.Contains(args, "-check") {
		if text, ok := strings.CutPrefix(string(model), "refuse:"); ok {
			_ = json.NewEncoder(os.Stdout).Encode(map[string]string{"error": text})
			return 3
		}
		fmt.Println(`{"platform":"onnxruntime_onnx","inputs":[{"name":"x","datatype":"FP32","shape":[-1,4]}],` +
			`"outputs":[],"properties":{"k":"v"}}`)
		return 0
	}
	crash := func() { // like a crash in C code: the Go runtime prints a report and exits with status 2
		_ = syscall.Kill(os.Getpid(), syscall.SIGSEGV)
		select {}
	}
	var unready atomic.Bool
	switch string(model) {
	case "crash": // die from the signal, like a non-Go program
		_ = syscall.Exec("/bin/sh", []string{"sh", "-c", "kill -SEGV $$"}, nil)
	case "never":
		unready.Store(true)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /v2/health/ready", func(w http.ResponseWriter, _ *http.Request) {
		if unready.Load() {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})
	metrics := prometheus.NewRegistry()
	served := prometheus.NewCounterVec(prometheus.CounterOpts{Name: "nv_inference_count"}, []string{"model", "version"})
	served.WithLabelValues("m", "3").Add(5)
	metrics.MustRegister(served, prometheus.NewCounter(prometheus.CounterOpts{Name: "of_the_process"}))
	mux.Handle("GET /metrics", promhttp.HandlerFor(metrics, promhttp.HandlerOpts{}))
	mux.HandleFunc("GET /model", func(w http.ResponseWriter, _ *http.Request) {
		_, _ = w.Write(model)
	})
	mux.HandleFunc("POST /unready", func(http.ResponseWriter, *http.Request) { unready.Store(true) })
	mux.HandleFunc("POST /ready", func(http.ResponseWriter, *http.Request) { unready.Store(false) })
	mux.HandleFunc("POST /crash", func(http.ResponseWriter, *http.Request) { crash() })
	if flagValue(args, "-tls-cert") != "" {
		fmt.Fprintln(os.Stderr, serveTLS(args, mux))
		return 1
	}
	fmt.Fprintln(os.Stderr, http.ListenAndServe(flagValue(args, "-listen"), mux))
	return 1
}
