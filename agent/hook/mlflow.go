package hook

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"sync"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/tracking"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/lobby"
)

// mlflowHook serves MLflow to a task on its own loopback interface, if the region has MLflow. MLflow's
// clients cannot use a Unix socket.
type mlflowHook struct {
	base
	state struct {
		loopback
		RunID string // of the job's run in MLflow, once this run of the task has opened it
	}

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

func (h *mlflowHook) BeforeStart(_ context.Context, c *driver.Config) error {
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

	if err := h.state.open(h.node, c); err != nil {
		return retryable(driver.EventSetupFailure, "setup_error", fmt.Errorf("listen for calls to MLflow: %w", err))
	}
	h.state.RunID = ""
	h.save(h.state)

	c.Env.Add(map[string]string{"MLFLOW_TRACKING_URI": "http://" + h.state.address().String()})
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

func (h *mlflowHook) WhileRunning(ctx context.Context, run driver.Handle) {
	relay := h.current()
	if relay == nil {
		return
	}
	l := h.state.await(ctx, h.node, run, func(err error) {
		h.report("Cannot listen for calls to MLflow; retrying: %v", err)
	})
	if l == nil {
		return
	}

	server := &http.Server{
		Handler:           relay,
		BaseContext:       func(net.Listener) context.Context { return ctx },
		ReadHeaderTimeout: apiHeaderTimeout, IdleTimeout: apiIdleTimeout, MaxHeaderBytes: maxAPIHeader,
		ErrorLog: slog.NewLogLogger(h.log.Handler(), slog.LevelDebug),
	}
	defer context.AfterFunc(ctx, func() { server.Close() })()
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { relay.Run(ctx) })
	_ = lobby.Serve(server, l, maxAPIConns) // closes the listener when ctx is done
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
	h.state.close()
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
