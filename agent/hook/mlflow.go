package hook

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"strconv"
	"sync"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/tracking"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

// mlflowHook serves MLflow to a task on its own loopback interface, if the region has MLflow. MLflow's
// clients cannot use a Unix socket. Other tasks may reach that address, so each run of the task gets a secret.
type mlflowHook struct {
	base
	state struct {
		Port      int    // 0: the task has no address
		Namespace string // path of the group's network namespace, or ""
		Secret    string
		RunID     string // of the job's run in MLflow, once this run of the task has opened it
	}

	listener net.Listener // nil unless BeforeStart has opened it and nothing serves it yet

	mu    sync.Mutex
	relay *tracking.Relay // nil between runs
}

func newMLflow(b base) Hook {
	h := &mlflowHook{base: b}
	h.load(&h.state)
	return h
}

func (h *mlflowHook) report(format string, args ...any) {
	h.task.Emit(driver.MessageEvent(driver.EventMLflow, fmt.Sprintf(format, args...)))
}

func (h *mlflowHook) BeforeStart(_ context.Context, c *driver.Config) (err error) {
	_, ownServer := c.Env.Get("MLFLOW_TRACKING_URI")
	// A restarted agent may not have reached a server yet.
	offered := h.state.Port != 0 || h.node.HasMLflow != nil && h.node.HasMLflow()
	if !offered || !c.Sandbox.Commands {
		return nil
	}
	h.state.Port = 0
	if ownServer {
		h.save(h.state)
		return nil
	}

	if h.listener, err = h.node.ListenIn(c.Network.Namespace, "127.0.0.1:0"); err != nil {
		return retryable(driver.EventSetupFailure, "setup_error", fmt.Errorf("listen for calls to MLflow: %w", err))
	}
	h.state.Port = h.listener.Addr().(*net.TCPAddr).Port
	h.state.Namespace = c.Network.Namespace
	h.state.Secret = rand.Text()
	h.state.RunID = ""
	h.save(h.state)

	c.Env.Add(map[string]string{"MLFLOW_TRACKING_URI": "http://" + h.listener.Addr().String()})
	c.Env.AddSecrets(map[string]string{"MLFLOW_TRACKING_TOKEN": h.state.Secret})
	c.Env.AddDefaults(map[string]string{
		"MLFLOW_HTTP_REQUEST_BACKOFF_FACTOR":     "0", // the relay waits instead, because a stop can interrupt it
		"MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT": "true",
		"MLFLOW_DISABLE_TELEMETRY":               "true",
	})
	return nil
}

// current returns the relay of the task's current run, or nil if the task has no address.
func (h *mlflowHook) current() *tracking.Relay {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.relay != nil || h.state.Port == 0 {
		return h.relay
	}
	spec := h.task.Spec()
	h.relay = tracking.New(tracking.Config{
		Servers: h.node.API, Secret: h.state.Secret, Spool: filepath.Join(h.task.PrivateDir(), "mlflow-spool"),
		Token: func(ctx context.Context) (string, error) {
			return h.node.IdentityToken(ctx, spec.Alloc.ID, spec.Task.Name, cluster.DefaultIdentity)
		},
		Admit: func() func() {
			h.activity.note()
			return h.node.Sources.AdmitTaskRequest(spec.Job.Namespace)
		},
		Report: h.report,
		RunID:  h.state.RunID,
		GotRun: func(id string) {
			h.state.RunID = id
			h.save(h.state)
		},
	})
	return h.relay
}

// listen returns a listener in the network of the running task. The network of a container can be known only now.
func (h *mlflowHook) listen(run driver.State) (net.Listener, error) {
	namespace := h.state.Namespace
	if c := run.Container; c.ID != "" {
		first, err := proc.FindContained(c.ID, c.PID)
		if err != nil {
			return nil, err
		}
		namespace = first.NetworkNamespace()
		h.closeListener()
	}
	if l := h.listener; l != nil {
		h.listener = nil
		return l, nil
	}
	return h.node.ListenIn(namespace, "127.0.0.1:"+strconv.Itoa(h.state.Port))
}

func (h *mlflowHook) WhileRunning(ctx context.Context, run driver.Handle) {
	relay := h.current()
	if relay == nil {
		return
	}
	l, err := h.listen(run.State())
	for tries := 0; err != nil; tries++ {
		if !sleep.For(ctx, time.Second) {
			return
		}
		if tries == 0 {
			h.report("Cannot listen for calls to MLflow; retrying: %v", err)
		}
		l, err = h.listen(run.State())
	}

	server := &http.Server{
		BaseContext:       func(net.Listener) context.Context { return ctx },
		ReadHeaderTimeout: apiHeaderTimeout, IdleTimeout: apiIdleTimeout, MaxHeaderBytes: maxAPIHeader,
		ErrorLog: slog.NewLogLogger(h.log.Handler(), slog.LevelDebug),
	}
	defer context.AfterFunc(ctx, func() { server.Close() })()
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { relay.Run(ctx) })
	_ = relay.Serve(server, l, maxAPIConns) // closes the listener when ctx is done
}

func (h *mlflowHook) Drain() time.Time {
	h.BeforeKill(context.Background())
	return time.Time{}
}

func (h *mlflowHook) BeforeKill(context.Context) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.relay != nil {
		h.relay.Stopping()
	}
}

func (h *mlflowHook) AfterExit() {
	h.closeListener()
	if relay := h.current(); relay != nil {
		relay.Finish()
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.relay = nil
}

func (h *mlflowHook) Close(finished bool) {
	if relay := h.current(); relay != nil && finished {
		relay.Abandon()
	}
}

func (h *mlflowHook) closeListener() {
	if h.listener != nil {
		h.listener.Close()
		h.listener = nil
	}
}
