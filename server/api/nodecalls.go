package api

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"time"
	"unicode/utf8"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// Nodes forwards calls to nodes. Errors have CodeUnavailable if the node is unreachable, and CodeNotFound if the
// allocation, task or file does not exist there.
type Nodes interface {
	Logs(ctx context.Context, nodeID string, req LogsRequest) (Frames, error)
	// File accesses an allocation's directory. The "stat" and "ls" operations return one frame of JSON, "read" returns
	// the file's content, and "stream" follows the file.
	File(ctx context.Context, nodeID string, req FileRequest) (Frames, error)
	// NodeStats returns the body for /v1/client/stats.
	NodeStats(ctx context.Context, nodeID string) (json.RawMessage, error)
	// AllocStats returns the body for /v1/client/allocation/:id/stats. An empty task selects all tasks.
	AllocStats(ctx context.Context, nodeID, allocID, task string) (json.RawMessage, error)
	// Checks returns the body for /v1/client/allocation/:id/checks.
	Checks(ctx context.Context, nodeID, allocID string) (json.RawMessage, error)
	Restart(ctx context.Context, nodeID string, req RestartRequest) error
	Signal(ctx context.Context, nodeID string, req SignalRequest) error
	Exec(ctx context.Context, nodeID string, req ExecRequest) (ExecSession, error)
}

// Frames is a stream of frames from a node. Next returns io.EOF at the end. Close cancels the call and unblocks a
// pending Next.
type Frames interface {
	Next() (Frame, error)
	Close()
}

// Frame is a chunk of a log or file.
type Frame struct {
	Data      []byte
	File      string // the file that Data came from
	Offset    int64  // position in File just after Data
	FileEvent string // "file deleted" or "file truncated"
}

// LogsRequest is a request for a task's log.
type LogsRequest struct {
	AllocID, Task string
	Type          string // stdout or stderr
	Follow        bool
	Origin        string // start or end
	Offset        int64  // bytes from the origin
}

// FileRequest is a request for a path in an allocation's directory.
type FileRequest struct {
	AllocID string
	Op      string // stat, ls, read or stream
	Path    string
	Origin  string
	Offset  int64
	Limit   int64 // in bytes; -1 reads to the end
	Follow  bool
}

// RestartRequest restarts a task in place. An empty Task restarts all running tasks. AllTasks also restarts finished
// tasks.
type RestartRequest struct {
	AllocID, Task string
	AllTasks      bool
}

// SignalRequest sends a signal to a task, or to all tasks if Task is empty.
type SignalRequest struct{ AllocID, Task, Signal string }

// Frame stream settings.
const (
	// maxFrame is the maximum data size of a frame, in bytes.
	maxFrame = 64 << 10
	// heartbeat is the interval between keepalive frames. The first keepalive is sent sooner, after firstBeat, because
	// the client receives no response headers until a frame is sent. Until then, a failure on the node can still be
	// reported as an HTTP status.
	heartbeat = time.Second
	firstBeat = 100 * time.Millisecond
)

// allocOf returns the allocation named in the URL path, in preparation for a call to its node.
func (s *Server) allocOf(r *request) (*cluster.Allocation, error) {
	if s.cfg.Nodes == nil {
		return nil, notImplemented("this server cannot forward calls to nodes")
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	a := s.cfg.Store.State().Snapshot().Alloc(nil, r.params["id"])
	if a == nil {
		return nil, notFound("Unknown allocation %q", r.params["id"])
	}
	return a, r.allow(a.Namespace, "")
}

// acquireNodeCall holds one of a node's call slots until the request finishes. Nodes accept a limited number of
// calls, and streams can stay open for a long time.
func (s *Server) acquireNodeCall(r *request, nodeID string) error {
	_, err := s.acquire(r, s.nodeCalls, nodeID)
	return err
}

// allocToCall combines allocOf and acquireNodeCall.
func (s *Server) allocToCall(r *request) (*cluster.Allocation, error) {
	a, err := s.allocOf(r)
	if err != nil {
		return nil, err
	}
	return a, s.acquireNodeCall(r, a.NodeID)
}

func (s *Server) logs(r *request) (any, error) {
	req := LogsRequest{AllocID: r.params["id"], Task: r.query.Get("task"), Type: r.query.Get("type")}
	if req.Task == "" {
		return nil, badRequest("must provide task name")
	}
	if req.Type != "stdout" && req.Type != "stderr" {
		return nil, badRequest("must provide log type stdout/stderr")
	}
	var err error
	if req.Follow, err = query.Bool(r.query, "follow"); err != nil {
		return nil, err
	}
	plain, err := query.Bool(r.query, "plain")
	if err != nil {
		return nil, err
	}
	if req.Origin, req.Offset, err = r.offset(); err != nil {
		return nil, err
	}
	a, err := s.allocOf(r)
	if err != nil {
		return nil, err
	}
	if j := jobOf(s.cfg.Store.State().Snapshot(), a); j.Group(a.TaskGroup).Task(req.Task) == nil {
		return nil, notFound("task %q is not part of the allocation", req.Task)
	}
	release, err := s.acquire(r, s.nodeCalls, a.NodeID)
	if err != nil {
		return nil, err
	}
	forwarded := req
	if req.isLegacyMerge() && !plain {
		forwarded.Origin = "start"
		forwarded.Offset = 0
	}
	frames, err := s.cfg.Nodes.Logs(r.Context(), a.NodeID, forwarded)
	if err != nil {
		return nil, err
	}
	if plain {
		return rawStream(frames, "text/plain; charset=utf-8"), nil
	}
	if req.Follow {
		frames = s.followLog(r, req, frames, release)
	}
	return framedStream(r.Context(), frames, "application/json"), nil
}

// offset parses the starting position of a stream.
func (r *request) offset() (origin string, offset int64, err error) {
	switch origin = r.query.Get("origin"); origin {
	case "":
		origin = "start"
	case "start", "end":
	default:
		return "", 0, badRequest("invalid origin %q: use start or end", origin)
	}
	offset, err = query.Int(r.query, "offset", 0)
	if err == nil && offset < 0 {
		err = badRequest("offset must not be negative")
	}
	return origin, offset, err
}

// file sends a file request to the node that runs the allocation named in the URL path.
func (s *Server) file(r *request, req FileRequest) (Frames, error) {
	req.AllocID = r.params["id"]
	req.Path = r.query.Get("path")
	if req.Path == "" {
		if req.Op == "read" || req.Op == "stream" {
			return nil, badRequest("must provide a file name")
		}
		req.Path = "/"
	}
	a, err := s.allocToCall(r)
	if err != nil {
		return nil, err
	}
	return s.cfg.Nodes.File(r.Context(), a.NodeID, req)
}

// singleFrame reads a response that consists of one frame of JSON.
func singleFrame(frames Frames) (any, error) {
	defer frames.Close()
	f, err := frames.Next()
	if err != nil {
		if errors.Is(err, io.EOF) {
			err = cluster.Errorf(cluster.CodeInternal, "the node sent an empty response")
		}
		return nil, err
	}
	return json.RawMessage(f.Data), nil
}

func (s *Server) statFile(r *request) (any, error) {
	frames, err := s.file(r, FileRequest{Op: "stat"})
	if err != nil {
		return nil, err
	}
	return singleFrame(frames)
}

func (s *Server) listFiles(r *request) (any, error) {
	frames, err := s.file(r, FileRequest{Op: "ls"})
	if err != nil {
		return nil, err
	}
	return singleFrame(frames)
}

func (s *Server) catFile(r *request) (any, error) {
	frames, err := s.file(r, FileRequest{Op: "read", Origin: "start", Limit: -1})
	if err != nil {
		return nil, err
	}
	return rawStream(frames, ""), nil
}

func (s *Server) readFileAt(r *request) (any, error) {
	if r.query.Get("offset") == "" {
		return nil, badRequest("must provide an offset")
	}
	offset, err := query.Int(r.query, "offset", 0)
	if err != nil {
		return nil, err
	}
	limit, err := query.Int(r.query, "limit", -1)
	if err != nil {
		return nil, err
	}
	frames, err := s.file(r, FileRequest{Op: "read", Origin: "start", Offset: offset, Limit: limit})
	if err != nil {
		return nil, err
	}
	return rawStream(frames, ""), nil
}

func (s *Server) streamFile(r *request) (any, error) {
	follow := true
	var err error
	if r.query.Has("follow") {
		if follow, err = query.Bool(r.query, "follow"); err != nil {
			return nil, err
		}
	}
	req := FileRequest{Op: "stream", Follow: follow, Limit: -1}
	if req.Origin, req.Offset, err = r.offset(); err != nil {
		return nil, err
	}
	frames, err := s.file(r, req)
	if err != nil {
		return nil, err
	}
	return framedStream(r.Context(), frames, "application/json"), nil
}

// rawStream streams the frames' data without framing. The files are untrusted, so the headers stop browsers from
// running any scripts in them. If contentType is empty, it is inferred from the first frame.
func rawStream(frames Frames, contentType string) endpoint.Stream {
	return func(w http.ResponseWriter) error {
		defer frames.Close()
		wroteHeader := false
		writeHeader := func(data []byte) {
			if wroteHeader {
				return
			}
			wroteHeader = true
			if contentType == "" {
				contentType = "text/plain; charset=utf-8"
				if !utf8.Valid(data) {
					contentType = "application/octet-stream"
				}
			}
			h := w.Header()
			h.Set("Content-Type", contentType)
			h.Set("X-Content-Type-Options", "nosniff")
			h.Set("Content-Security-Policy", "default-src 'none'; style-src 'unsafe-inline'; sandbox")
			w.WriteHeader(http.StatusOK)
		}
		for {
			f, err := frames.Next()
			if errors.Is(err, io.EOF) {
				writeHeader(nil)
				return nil
			}
			if err != nil {
				return err
			}
			writeHeader(f.Data)
			if _, err := w.Write(f.Data); err != nil {
				return err
			}
			flush(w)
		}
	}
}

func flush(w http.ResponseWriter) {
	_ = http.NewResponseController(w).Flush() // without flushing, the data is merely delayed
}

// wireFrame is the API representation of a Frame. An empty frame is a heartbeat.
type wireFrame struct {
	Offset    int64  `json:",omitempty"`
	Data      []byte `json:",omitempty"`
	File      string `json:",omitempty"`
	FileEvent string `json:",omitempty"`
}

// frameResult is the result of one call to Frames.Next.
type frameResult struct {
	frame Frame
	err   error
}

// framedStream streams frames as concatenated JSON objects, with a heartbeat every second.
func framedStream(ctx context.Context, frames Frames, contentType string) endpoint.Stream {
	return func(w http.ResponseWriter) error {
		ctx, cancel := context.WithCancel(ctx)
		incoming := make(chan frameResult)
		finished := make(chan struct{})
		go func() {
			defer close(finished)
			for {
				f, err := frames.Next()
				select {
				case incoming <- frameResult{f, err}:
				case <-ctx.Done():
					return
				}
				if err != nil {
					return
				}
			}
		}()
		defer func() {
			cancel()
			frames.Close()
			<-finished
		}()
		beat := time.NewTimer(firstBeat)
		defer beat.Stop()
		first := true
		for {
			var out []wireFrame
			select {
			case <-ctx.Done():
				return ctx.Err()
			case <-beat.C:
				out = []wireFrame{{}}
				beat.Reset(heartbeat)
			case n := <-incoming:
				if n.err != nil && !errors.Is(n.err, io.EOF) {
					return n.err
				}
				if n.err == nil {
					out = splitFrame(n.frame)
				}
				if n.err != nil && !first {
					return nil
				}
				if n.err != nil { // the stream was empty
					w.Header().Set("Content-Type", contentType)
					w.WriteHeader(http.StatusOK)
					return nil
				}
			}
			if first {
				w.Header().Set("Content-Type", contentType)
				first = false
			}
			for _, f := range out {
				b, err := json.Marshal(f)
				if err != nil {
					return err
				}
				if _, err := w.Write(b); err != nil {
					return err
				}
			}
			flush(w)
		}
	}
}

// splitFrame splits a frame into frames of at most maxFrame bytes.
func splitFrame(f Frame) []wireFrame {
	var out []wireFrame
	start := f.Offset - int64(len(f.Data))
	for len(f.Data) > maxFrame {
		start += maxFrame
		out = append(out, wireFrame{Offset: start, Data: f.Data[:maxFrame], File: f.File})
		f.Data = f.Data[maxFrame:]
	}
	return append(out, wireFrame{Offset: f.Offset, Data: f.Data, File: f.File, FileEvent: f.FileEvent})
}

func (s *Server) nodeStats(r *request) (any, error) {
	id := s.localNode(r)
	if id != "" && s.cfg.Nodes == nil {
		return nil, notImplemented("this server cannot forward calls to nodes")
	}
	if err := s.prepareNodeCall(r, id); err != nil {
		return nil, err
	}
	return s.cfg.Nodes.NodeStats(r.Context(), id)
}

func (s *Server) allocStats(r *request) (any, error) {
	a, err := s.allocToCall(r)
	if err != nil {
		return nil, err
	}
	return s.cfg.Nodes.AllocStats(r.Context(), a.NodeID, a.ID, r.query.Get("task"))
}

// allocChecks returns the results of an allocation's service checks.
func (s *Server) allocChecks(r *request) (any, error) {
	a, err := s.allocOf(r)
	if err != nil {
		return nil, err
	}
	j := s.cfg.Store.State().Snapshot().JobOf(a)
	if j == nil || len(j.Group(a.TaskGroup).AllServices()) == 0 {
		return struct{}{}, nil // no services, so there is no need to call the node
	}
	if err := s.acquireNodeCall(r, a.NodeID); err != nil {
		return nil, err
	}
	return s.cfg.Nodes.Checks(r.Context(), a.NodeID, a.ID)
}

// nodeCallReply is the response to a call that changes something on a node.
type nodeCallReply struct{ Index uint64 }

func (s *Server) restartAlloc(r *request) (any, error) {
	var req struct {
		TaskName string
		AllTasks bool
	}
	if err := r.decode(&req); err != nil && !errors.Is(err, errEmpty) {
		return nil, err
	}
	if req.TaskName != "" && req.AllTasks {
		return nil, badRequest("cannot set both a task name and all tasks")
	}
	a, err := s.allocToCall(r)
	if err != nil {
		return nil, err
	}
	if err := s.cfg.Store.State().Snapshot().AdmitsRestart(a); err != nil {
		return nil, err
	}
	err = s.cfg.Nodes.Restart(r.Context(), a.NodeID, RestartRequest{
		AllocID: a.ID, Task: req.TaskName, AllTasks: req.AllTasks,
	})
	if err != nil {
		return nil, nodeError(err)
	}
	return nodeCallReply{}, nil
}

func (s *Server) signalAlloc(r *request) (any, error) {
	var req struct{ Task, Signal string }
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	a, err := s.allocToCall(r)
	if err != nil {
		return nil, err
	}
	if err := checkNotEvaluating(s.snapshot(), a); err != nil {
		return nil, err
	}
	err = s.cfg.Nodes.Signal(r.Context(), a.NodeID, SignalRequest{AllocID: a.ID, Task: req.Task, Signal: req.Signal})
	if err != nil {
		return nil, nodeError(err)
	}
	return nodeCallReply{}, nil
}

// nodeError assigns Nomad's HTTP status to an error from a node, such as a stopped task or an unknown signal.
func nodeError(err error) error {
	if cluster.CodeOf(err) == cluster.CodeNotFound {
		return err
	}
	return rejected(err)
}
