package api

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/gorilla/websocket"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// ExecRequest is a request to run a command inside a task.
type ExecRequest struct {
	AllocID, Task string
	Args          []string // the program and its arguments
	Terminal      bool
	Port          uint16 // if it is not 0, the streams lead to this TCP port on the task's loopback, and Args is nil
}

// ExecSession is a command running inside a task. Send blocks while the command is not reading its input. Close kills
// the command and unblocks Send and Next.
type ExecSession interface {
	Send(ExecInput) error
	Next() (ExecOutput, error)
	Close()
}

// ExecInput is a message from the client to a command. An empty message is a heartbeat.
type ExecInput struct {
	Stdin ExecData                       `json:"stdin"`
	Size  struct{ Height, Width uint16 } `json:"tty_size"`
}

// ExecOutput is a message from a command to the client. An empty message is a heartbeat.
type ExecOutput struct {
	Stdout ExecData    `json:"stdout,omitzero"`
	Stderr ExecData    `json:"stderr,omitzero"`
	Exited bool        `json:"exited,omitempty"`
	Result *ExecResult `json:"result,omitempty"` // set if Exited is true
}

// ExecData is a chunk of a standard stream.
type ExecData struct {
	Data  []byte `json:"data,omitempty"`
	Close bool   `json:"close,omitempty"` // the stream ends here
}

// ExecResult describes how a command exited.
type ExecResult struct {
	ExitCode int `json:"exit_code,omitempty"`
}

// confinedDrivers lists the drivers for which the alloc-exec capability is enough to run a command in a task. All other
// drivers also require alloc-node-exec, because their commands have wider access. For example, a command in a raw_exec
// task can access the whole node. A command in an onnx task can read the model's files and the worker's TLS key, which
// are otherwise hidden even from the job's author.
var confinedDrivers = []string{"docker", "exec", "java", "podman"}

// execAlloc runs a command in a task and connects it to the client's WebSocket.
func (s *Server) execAlloc(r *request) (any, error) {
	req, err := r.execRequest()
	if err != nil {
		return nil, err
	}
	a, err := s.allocToCall(r)
	if err != nil {
		return nil, err
	}
	t, err := s.taskOf(a, req.Task)
	if err != nil {
		return nil, err
	}
	return nil, s.execInTask(r, a, t, req)
}

// taskOf returns the named task of the job version that an allocation runs.
func (s *Server) taskOf(a *cluster.Allocation, name string) (*cluster.Task, error) {
	t := jobOf(s.cfg.Store.State().Snapshot(), a).Group(a.TaskGroup).Task(name)
	if t == nil {
		return nil, notFound("task %q is not part of the allocation", errtext.Clip(name))
	}
	return t, nil
}

// execInTask authorizes a command, starts it and relays its streams until it ends.
func (s *Server) execInTask(r *request, a *cluster.Allocation, t *cluster.Task, req ExecRequest) error {
	authorize := func() error { return s.authorizeExec(r, a.Namespace, t.Driver) }
	if err := cmp.Or(authorize(), checkNotEvaluating(s.snapshot(), a)); err != nil {
		return err
	}
	ws, err := r.upgrade()
	if err != nil {
		return err
	}
	session, err := s.cfg.Nodes.Exec(r.Context(), a.NodeID, req)
	if err != nil {
		return err
	}
	log := s.logger(r).With("alloc", a.ID, "task", t.Name, "client", s.requester(r).Client)
	if req.Port != 0 {
		log.Info("tunnel opened", "port", req.Port)
	} else {
		log.Info("exec session started", "program", errtext.Clip(req.Args[0])) // the arguments may contain secrets
	}
	return relayExec(r.Context(), ws, session, authorize)
}

func (r *request) execRequest() (req ExecRequest, err error) {
	req = ExecRequest{AllocID: r.params["id"], Task: r.query.Get("task")}
	if !websocket.IsWebSocketUpgrade(r.Request) {
		return req, badRequest("exec requires a WebSocket; use `rxvision job shell`")
	}
	var problems []error
	if req.Task == "" {
		problems = append(problems, badRequest("must provide task name"))
	}
	if r.query.Has("port") {
		port, err := strconv.ParseUint(r.query.Get("port"), 10, 16)
		if req.Port = uint16(port); err != nil || port == 0 || r.query.Has("command") {
			problems = append(problems, badRequest("port must be a number from 1 to 65535, and excludes command"))
		}
		return req, errors.Join(problems...)
	}
	if json.Unmarshal([]byte(r.query.Get("command")), &req.Args) != nil || len(req.Args) == 0 {
		problems = append(problems, badRequest(`command must be a JSON array of strings, such as ["ls","-l"]`))
	}
	if strings.ContainsRune(strings.Join(req.Args, ""), 0) {
		problems = append(problems, badRequest("command must not contain a null character"))
	}
	req.Terminal, err = query.Bool(r.query, "tty")
	return req, errors.Join(append(problems, err)...)
}

// authorizeExec checks that the caller's token currently permits commands in a task with the given driver.
func (s *Server) authorizeExec(r *request, namespace, driver string) error {
	if err := s.authorize(r); err != nil {
		return err
	}
	if !slices.Contains(confinedDrivers, driver) && !r.may(acl.AllocNodeExec, namespace, "") {
		return cluster.Errorf(cluster.CodeForbidden, "Permission denied: commands in %s tasks also need the %s capability",
			driver, acl.AllocNodeExec)
	}
	return r.allow(namespace, "")
}

// relayExec copies messages between a client and a command until the command exits, either side fails, or authorize
// returns an error. It then closes the session and waits for the client to close the WebSocket.
func relayExec(parent context.Context, ws *socket, session ExecSession, authorize func() error) error {
	ctx, stop := context.WithCancelCause(parent)
	defer stop(nil)
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { stop(relayOutput(ws, session)) })
	wg.Go(func() {
		stop(relayInput(ws, session))
		ws.drain()
	})
	// Send heartbeats to detect a disconnected client. If the command is not reading its input, relayInput blocks and
	// stops reading from the WebSocket. Only a failed write then reveals that the client is gone.
	wg.Go(func() { stop(everyHeartbeat(ctx, func() error { return ws.write(ExecOutput{}) })) })
	stop(everyHeartbeat(ctx, authorize))
	session.Close()
	err := context.Cause(ctx)
	switch {
	case errors.Is(err, errExited):
		err = nil
	case parent.Err() != nil:
		err = cluster.Errorf(cluster.CodeUnavailable, "the connection to the server ended, so the command was killed")
	}
	ws.sendClose(err)
	return err
}

// errExited ends a session after its exit code has been sent.
var errExited = errors.New("the command exited")

func relayOutput(ws *socket, session ExecSession) error {
	for {
		out, err := session.Next()
		switch {
		case errors.Is(err, io.EOF):
			return cluster.Errorf(cluster.CodeInternal, "the node sent no exit code")
		case err != nil:
			return err
		case out.Exited:
			end := ExecData{Close: true}
			return errors.Join(ws.write(ExecOutput{Stdout: end}), ws.write(ExecOutput{Stderr: end}), ws.write(out), errExited)
		}
		if err := ws.write(out); err != nil {
			return err
		}
	}
}

func relayInput(ws *socket, session ExecSession) error {
	for {
		var in ExecInput
		if err := ws.read(&in); err != nil {
			return err
		}
		// Ignore the error. Once the remaining output has been read, session.Next reports why the session ended.
		_ = session.Send(in)
	}
}

// everyHeartbeat calls f at the heartbeat interval until f fails or ctx is done.
func everyHeartbeat(ctx context.Context, f func() error) error {
	for sleep.For(ctx, heartbeat) {
		if err := f(); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// checkNotEvaluating refuses to enter or signal a task whose result and cache the servers rely on.
func checkNotEvaluating(snap *state.Snapshot, a *cluster.Allocation) error {
	j := snap.JobOf(a)
	if j == nil { // a lost allocation can still run
		return notFound("the job of allocation %q no longer exists", a.ID)
	}
	if j.Trusted() {
		return cluster.Errorf(cluster.CodeForbidden, "Permission denied: job %q evaluates a model, so nobody may enter it: "+
			"to debug it, run the job of `rxvision model evaluate --print`", a.JobID)
	}
	return nil
}
