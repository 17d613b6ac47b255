package hook

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httputil"
	"time"

	"golang.org/x/net/netutil"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
)

// Name and limits of a task's API socket.
const (
	apiSocket        = "api.sock"
	maxAPIConns      = 64
	maxAPIHeader     = 64 << 10
	apiHeaderTimeout = 10 * time.Second
	apiIdleTimeout   = time.Minute
)

// taskAPIHook serves the HTTP API on a Unix socket in the task's secrets directory (Nomad: Task API,
// https://developer.hashicorp.com/nomad/api-docs/task-api). Every request needs a token.
type taskAPIHook struct {
	base
	listener net.Listener // nil between runs
}

func newTaskAPI(b base) Hook { return &taskAPIHook{base: b} }

func (h *taskAPIHook) BeforeStart(_ context.Context, c *driver.Config) error {
	if h.listen() {
		secrets, _ := c.Env.Get("NOMAD_SECRETS_DIR")
		c.Env.Add(map[string]string{"NOMAD_UNIX_ADDR": "unix://" + secrets + "/" + apiSocket})
	}
	return nil
}

// listen creates the socket if necessary, and reports whether it exists. Few tasks use the socket, so a failure does
// not stop the task.
func (h *taskAPIHook) listen() bool {
	worker := !h.task.Spec().Sandbox().Commands
	if h.listener != nil || worker || h.node.API == nil {
		return h.listener != nil
	}
	dir := h.task.Dir()
	secrets, err := dir.Open(dir.Secrets())
	if err == nil {
		defer secrets.Close()
		// The directory restricts access. The mode cannot, because a container may run as any user.
		h.listener, err = secrets.Listen(apiSocket, 0o666)
	}
	if err != nil {
		h.task.Emit(driver.MessageEvent(driver.EventSetup,
			fmt.Sprintf("Cannot create secrets/%s, so the task runs without it: %v", apiSocket, err)))
	}
	return err == nil
}

func (h *taskAPIHook) WhileRunning(ctx context.Context, _ driver.Handle) {
	if !h.listen() {
		return
	}
	server := &http.Server{
		Handler: h.proxy(), BaseContext: func(net.Listener) context.Context { return ctx },
		ReadHeaderTimeout: apiHeaderTimeout, IdleTimeout: apiIdleTimeout, MaxHeaderBytes: maxAPIHeader,
		ErrorLog: slog.NewLogLogger(h.log.Handler(), slog.LevelDebug),
	}
	defer context.AfterFunc(ctx, func() { server.Close() })()
	_ = server.Serve(netutil.LimitListener(h.listener, maxAPIConns)) // closes the listener when ctx is done
	h.listener = nil
}

func (h *taskAPIHook) AfterExit() {
	if h.listener != nil { // the task did not start
		h.listener.Close()
		h.listener = nil
	}
}

func (h *taskAPIHook) proxy() http.Handler {
	proxy := &httputil.ReverseProxy{
		Transport: h.node.API,
		Rewrite:   func(r *httputil.ProxyRequest) { r.Out.Header.Set(cluster.TaskAPIHeader, "true") },
		ErrorLog:  slog.NewLogLogger(h.log.Handler(), slog.LevelDebug),
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			http.Error(w, err.Error()+"; retry later", http.StatusServiceUnavailable)
		},
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("X-Nomad-Token") == "" && r.Header.Get("Authorization") == "" {
			http.Error(w, "the task API needs a token: add identity { env = true } to the task, and send "+
				"$NOMAD_TOKEN in the X-Nomad-Token header", http.StatusUnauthorized)
			return
		}
		done := h.node.Sources.AdmitTaskRequest(h.task.Spec().Job.Namespace)
		if done == nil {
			http.Error(w, "the tasks of this namespace have too many API requests under way on this node: retry later",
				http.StatusTooManyRequests)
			return
		}
		defer done()
		proxy.ServeHTTP(w, r)
	})
}
