// Package servertest runs a real server inside a test or an example.
package servertest

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"time"

	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/server"
	"github.com/rxvision/rxvision/server/jobspec/evaluator"
	"github.com/rxvision/rxvision/server/runs/tfevents"
)

// Main lets the test binary act as a server's child processes. TestMain must call it first.
func Main() {
	proc.Main()
	tfevents.Main()
	evaluator.Main()
}

// Server is a single server in dev mode that runs in this process. It has no nodes until some connect.
type Server struct {
	URL     string // of the HTTP API
	RPCAddr string // for agents and gateways

	cancel func()
	done   chan struct{}
	err    error // the result of server.Run; valid once done is closed
}

// Start starts a server on free loopback ports, with its data in dir, and waits until it is the leader. The log may be
// nil. The caller must call Stop.
func Start(dir string, log *slog.Logger) (*Server, error) {
	ctx, cancel := context.WithCancel(context.Background())
	s := &Server{cancel: cancel, done: make(chan struct{})}
	listening := make(chan struct{})

	c := server.DefaultConfig()
	c.Dev = true
	c.DataDir = dir
	c.HTTP.Listen = "127.0.0.1:0"
	c.RPC.Listen = "127.0.0.1:0"
	c.Raft.Listen = "127.0.0.1:0"
	c.Logger = log
	c.Listening = func(http, rpc net.Addr) {
		s.URL = "http://" + http.String()
		s.RPCAddr = rpc.String()
		close(listening)
	}
	go func() {
		defer close(s.done)
		defer cancel()
		s.err = server.Run(ctx, c)
	}()

	select {
	case <-listening:
	case <-s.done:
		return nil, s.err
	}
	if err := s.awaitLeader(ctx); err != nil {
		return nil, errors.Join(err, s.Stop())
	}
	return s, nil
}

// awaitLeader repeats a consistent read, which only a leader can answer, until it succeeds.
func (s *Server) awaitLeader(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for {
		_, err := local.Get(ctx, s.URL+"/v1/jobs")
		if err == nil || !sleep.For(ctx, 10*time.Millisecond) {
			return err
		}
	}
}

// Stop stops the server, waits for it, and returns the result of server.Run. It may be called more than once.
func (s *Server) Stop() error {
	s.cancel()
	<-s.done
	return s.err
}
