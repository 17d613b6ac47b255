// Package diag lets an operator look inside a running server or agent: its log, its runtime profiles, its host and
// its disk. The caller is responsible for access control.
package diag

import (
	"context"
	"encoding/json"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"

	"github.com/rxvision/rxvision/cluster"
)

// A Kind selects what a Request returns.
type Kind string

// The kinds of requests.
const (
	KindLog     Kind = "log"     // new log lines, until the request is canceled
	KindProfile Kind = "profile" // a runtime profile
	KindHost    Kind = "host"    // a Host as JSON
	KindMetrics Kind = "metrics" // all metrics, as from MetricsText
)

// A Request asks a process for information about itself. It is sent to other processes as JSON.
type Request struct {
	Kind Kind

	Level    slog.Level // lowest level of the log lines
	JSON     bool       // log lines are JSON objects instead of text
	Location bool       // log lines name the source file and line that wrote them

	Profile string // "profile" for the CPU, "trace", "cmdline", or a name known to runtime/pprof
	Seconds int    // duration of a CPU profile or trace
	Debug   int    // format, as for pprof.Profile.WriteTo
	GC      bool   // collect garbage before taking a heap profile

	Gateway string `json:",omitempty"` // selects the metrics of a gateway that is connected to the server
}

// maxChunk is the size limit for one write of a response, in bytes.
const maxChunk = 64 << 10

// A Process answers requests about this process. It is safe for concurrent use.
type Process struct {
	log       *slog.Logger
	profiling chan struct{} // one element for each profile in progress
	metrics   atomic.Pointer[MetricsSource]

	mu      sync.Mutex                // serializes changes to readers
	readers atomic.Pointer[[]*reader] // replaced, never modified
}

// New returns a Process whose Logger writes to log and to the readers of the log.
func New(log *slog.Logger) *Process {
	p := &Process{profiling: make(chan struct{}, maxProfiles)}
	p.readers.Store(new([]*reader))
	p.log = slog.New(&handler{process: p, next: log.Handler()})
	return p
}

// Logger returns the logger whose lines a KindLog request receives.
func (p *Process) Logger() *slog.Logger { return p.log }

// Serve writes the response to a request to w, in writes of at most 64 KiB.
func (p *Process) Serve(ctx context.Context, req Request, w io.Writer) error {
	switch req.Kind {
	case KindLog:
		return p.streamLog(ctx, req, w)
	case KindProfile:
		return p.profile(ctx, req, w)
	case KindMetrics:
		return p.writeMetrics(ctx, req, w)
	case KindHost:
		b, err := json.Marshal(readHost())
		if err != nil {
			return err
		}
		return writeChunks(w, b)
	}
	return cluster.Errorf(cluster.CodeUnsupported, "this process does not support %.40q: upgrade it", req.Kind)
}

// ServeJSON is like Serve, but takes an encoded Request.
func (p *Process) ServeJSON(ctx context.Context, request []byte, w io.Writer) error {
	var req Request
	if err := json.Unmarshal(request, &req); err != nil {
		return cluster.Errorf(cluster.CodeInvalid, "invalid diagnostic request: %v", err)
	}
	return p.Serve(ctx, req, w)
}

func writeChunks(w io.Writer, b []byte) error {
	for len(b) > 0 {
		n := min(len(b), maxChunk)
		if _, err := w.Write(b[:n]); err != nil {
			return err
		}
		b = b[n:]
	}
	return nil
}
