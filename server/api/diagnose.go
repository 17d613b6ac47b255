package api

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/telemetry/diag"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// logLevels maps Nomad's log levels to ours. Nothing is logged below debug.
var logLevels = map[string]slog.Level{
	"trace": slog.LevelDebug, "debug": slog.LevelDebug, "info": slog.LevelInfo, "warn": slog.LevelWarn,
	"error": slog.LevelError,
}

// monitor implements `nomad monitor`.
func (s *Server) monitor(r *request) (any, error) {
	name := cmp.Or(r.query.Get("log_level"), "info")
	level, ok := logLevels[strings.ToLower(name)]
	if !ok {
		return nil, badRequest("Unknown log level: %s: use trace, debug, info, warn or error", errtext.Clip(name))
	}
	asJSON, jsonErr := query.Bool(r.query, "log_json")
	plain, plainErr := query.Bool(r.query, "plain")
	located, locationErr := query.Bool(r.query, "log_include_location")
	if err := errors.Join(jsonErr, plainErr, locationErr); err != nil {
		return nil, err
	}
	frames, _, err := s.diagnose(r, diag.Request{Kind: diag.KindLog, Level: level, JSON: asJSON, Location: located})
	if err != nil {
		return nil, err
	}
	frames = checkedFrames{frames, func() error { return s.authorize(r) }}
	if plain {
		return rawStream(frames, "text/plain; charset=utf-8"), nil
	}
	return framedStream(r.Context(), frames, "application/json"), nil
}

// checkedFrames runs a check before it passes on each frame, so that a stream does not outlive the caller's token.
type checkedFrames struct {
	Frames
	check func() error
}

func (c checkedFrames) Next() (Frame, error) {
	f, err := c.Frames.Next()
	if err != nil {
		return f, err
	}
	return f, c.check()
}

// allowDebug guards profiles and host details in a region without ACLs.
func (s *Server) allowDebug() error {
	if s.cfg.ACL.Enabled || s.cfg.EnableDebug {
		return nil
	}
	return cluster.Errorf(cluster.CodeForbidden, "Permission denied: enable ACLs, or start the server with --enable-debug")
}

// profile returns a runtime profile of a server or node.
func (s *Server) profile(r *request) (any, error) {
	if err := s.allowDebug(); err != nil {
		return nil, err
	}
	seconds, secondsErr := query.Int(r.query, "seconds", 0)
	debug, debugErr := query.Int(r.query, "debug", 0)
	gc, gcErr := query.Int(r.query, "gc", 0)
	if err := errors.Join(secondsErr, debugErr, gcErr); err != nil {
		return nil, err
	}
	frames, _, err := s.diagnose(r, diag.Request{
		Kind: diag.KindProfile, Profile: r.params["profile"], Seconds: int(cmp.Or(seconds, 1)), Debug: int(debug), GC: gc > 0,
	})
	if err != nil {
		return nil, err
	}
	if debug > 0 || r.params["profile"] == "cmdline" {
		return rawStream(frames, "text/plain; charset=utf-8"), nil
	}
	return rawStream(frames, "application/octet-stream"), nil
}

// maxHostData limits the size of a host's description, in bytes.
const maxHostData = 16 << 20

// host describes the machine of a server or node.
func (s *Server) host(r *request) (any, error) {
	if err := s.allowDebug(); err != nil {
		return nil, err
	}
	frames, id, err := s.diagnose(r, diag.Request{Kind: diag.KindHost})
	if err != nil {
		return nil, err
	}
	data, err := joinFrames(frames, maxHostData)
	return map[string]any{"AgentID": id, "HostData": json.RawMessage(data)}, err
}

// diagnose sends req to the node or server that the query names, or else to this server. It also returns the node's ID
// or the server's name.
func (s *Server) diagnose(r *request, req diag.Request) (_ Frames, target string, err error) {
	nodeID, server := r.query.Get("node_id"), r.query.Get("server_id")
	if nodeID != "" && server != "" {
		return nil, "", badRequest("Cannot target node and server simultaneously")
	}
	peer := Peer{ID: s.cfg.ID, Name: s.cfg.Name}
	if server != "" {
		if peer, err = s.findServer(r, server); err != nil {
			return nil, "", err
		}
	}
	local := nodeID == "" && peer.ID == s.cfg.ID
	switch {
	case local && s.cfg.Process == nil:
		return nil, "", notImplemented("this server does not report on itself")
	case local:
		return serveLocally(r.Context(), s.cfg.Process, req), s.fullName(peer), nil
	case s.cfg.Agents == nil:
		return nil, "", errNoAgents
	case nodeID == "":
		frames, err := s.cfg.Agents.DiagnoseServer(r.Context(), peer.ID, req)
		return frames, s.fullName(peer), err
	}
	if err := s.prepareNodeCall(r, nodeID); err != nil {
		return nil, "", err
	}
	frames, err := s.cfg.Agents.DiagnoseNode(r.Context(), nodeID, req)
	return frames, nodeID, err
}

// findServer returns the server with the given ID or name. The name "leader" selects the leader.
func (s *Server) findServer(r *request, name string) (Peer, error) {
	if name == "leader" {
		if err := s.catchUp(r); err != nil {
			return Peer{}, err
		}
		name, _ = s.cfg.Store.Leader()
	}
	peers, _, err := s.peers()
	if err != nil {
		return Peer{}, err
	}
	var found Peer
	for _, p := range peers {
		if s.isNamed(p, name) && found.Status != peerAlive { // a replaced server may have had the same name
			found = p
		}
	}
	if found.ID == "" {
		return Peer{}, rejectedf("unknown Nomad server %s", errtext.Clip(name))
	}
	return found, nil
}

// localFrames is this server's own response to a diagnostic request.
type localFrames struct {
	pipe   *io.PipeReader
	cancel context.CancelFunc
	buffer []byte
}

func serveLocally(ctx context.Context, p *diag.Process, req diag.Request) Frames {
	ctx, cancel := context.WithCancel(ctx)
	pr, pw := io.Pipe()
	context.AfterFunc(ctx, func() { pw.CloseWithError(ctx.Err()) })
	go func() { pw.CloseWithError(p.Serve(ctx, req, pw)) }()
	return &localFrames{pipe: pr, cancel: cancel, buffer: make([]byte, maxFrame)}
}

func (f *localFrames) Next() (Frame, error) {
	n, err := f.pipe.Read(f.buffer)
	return Frame{Data: bytes.Clone(f.buffer[:n])}, err
}

func (f *localFrames) Close() { f.cancel() }
