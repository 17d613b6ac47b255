package fleet

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// Response is the stream of chunks that a node sends in response to a call. The caller must close it.
type Response struct {
	recv func() (*pb.AnswerChunk, error)
	send func(*pb.AnswerInput) error
	end  func()
	once sync.Once
}

// Recv returns the next chunk, or io.EOF after the last one. An error from the node is returned as a *cluster.Error.
// An interrupted response yields CodeUnavailable.
func (a *Response) Recv() (*pb.AnswerChunk, error) { return a.recv() }

// Send sends input to an exec call. It blocks while the node has too much unread input. Only one goroutine may call
// Send at a time.
func (a *Response) Send(in *pb.AnswerInput) error {
	data := in.Data
	for ; len(data) > pb.MaxInputData; data = data[pb.MaxInputData:] {
		if err := a.send(&pb.AnswerInput{Data: data[:pb.MaxInputData]}); err != nil {
			return err
		}
	}
	return a.send(&pb.AnswerInput{Data: data, Close: in.Close, Height: in.Height, Width: in.Width})
}

// Close ends the call and cancels the node's response stream.
func (a *Response) Close() { a.once.Do(a.end) }

// errNotHere means that the node is not connected to this server. It may be connected to a peer.
var errNotHere = errors.New("the node is not connected to this server")

// Call sends a request to a node through the server that the node is connected to. It fails with CodeUnavailable if
// the node is not connected.
func (s *Server) Call(ctx context.Context, nodeID string, call *pb.Call) (*Response, error) {
	a, err := s.callLocal(ctx, nodeID, call)
	if !errors.Is(err, errNotHere) {
		return a, err
	}
	for _, id := range s.holders(nodeID) {
		if a, err = s.callRemote(ctx, id, nodeID, call); !errors.Is(err, errNotHere) {
			return a, err
		}
	}
	return nil, cluster.Errorf(cluster.CodeUnavailable, "node %s is not connected to any server", nodeID)
}

// callRemote forwards a call to the peer that the node is connected to.
func (s *Server) callRemote(ctx context.Context, serverID, nodeID string, c *pb.Call) (*Response, error) {
	client, err := s.client(serverID)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	stream, err := client.Call(ctx)
	timeout := time.AfterFunc(2*s.cfg.ResponseTimeout, cancel)
	var first *pb.AnswerChunk
	if err == nil {
		_ = stream.Send(&pb.PeerCall{Node: nodeID, Call: c}) // Recv reports the cause of a failure
		if c.GetExec() == nil {
			_ = stream.CloseSend() // older servers without exec support wait for the stream to close
		}
		first, err = stream.Recv()
	}
	switch {
	case !timeout.Stop():
		err = cluster.Errorf(cluster.CodeUnavailable, "server %s did not forward the call; it may need an upgrade", serverID)
	case status.Code(err) == codes.FailedPrecondition:
		err = errNotHere
	case err != nil:
		err = fromStatus(serverID, err)
	case first.Error != nil:
		err = fromWire(first.Error)
	}
	if err != nil {
		cancel()
		return nil, err
	}
	recv := func() (*pb.AnswerChunk, error) {
		chunk, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			return nil, io.EOF
		case err != nil && ctx.Err() != nil:
			return nil, ctx.Err()
		case err != nil:
			return nil, cluster.Errorf(cluster.CodeUnavailable, "response from node was interrupted: %v", err)
		case chunk.Error != nil:
			return nil, fromWire(chunk.Error)
		}
		return chunk, nil
	}
	send := func(in *pb.AnswerInput) error { return stream.Send(&pb.PeerCall{Input: in}) }
	return &Response{recv: recv, send: send, end: cancel}, nil
}

func fromWire(e *pb.Error) error { return &cluster.Error{Code: cluster.Code(e.Code), Text: e.Text} }

// Call implements pb.PeersServer. It forwards the call to a node connected to this server.
func (p *peerService) Call(stream pb.Peers_CallServer) error {
	failed := func(err error) error {
		return stream.Send(&pb.AnswerChunk{Error: &pb.Error{Code: string(cluster.CodeOf(err)), Text: err.Error()}})
	}
	r, err := stream.Recv()
	if err != nil {
		return err
	}
	if r.Call == nil {
		return status.Error(codes.InvalidArgument, "the call is missing")
	}
	if r.Node == "" && p.server.cfg.Diagnose != nil {
		if err := p.diagnose(r.Call.GetDiagnose(), stream); err != nil {
			return failed(err)
		}
		return nil
	}
	a, err := p.server.callLocal(stream.Context(), r.Node, r.Call)
	if errors.Is(err, errNotHere) {
		return status.Error(codes.FailedPrecondition, err.Error())
	}
	if err != nil {
		return failed(err)
	}
	defer a.Close()
	if err := stream.Send(&pb.AnswerChunk{}); err != nil {
		return err
	}
	go func() { // exits when the handler returns, which closes the stream
		for {
			r, err := stream.Recv()
			if err != nil || r.Input == nil || a.Send(r.Input) != nil {
				return
			}
		}
	}()
	for {
		chunk, err := a.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return failed(err)
		}
		if err := stream.Send(chunk); err != nil {
			return err
		}
	}
}

// call is an in-flight call to a node connected to this server.
type call struct {
	id     string
	nodeID string
	server *Server
	opened chan struct{} // closed when the node opens its response stream
	chunks chan *pb.AnswerChunk
	// err is the error that ended the stream, or nil after a clean end. It is set before the chunks channel is closed.
	err error
	ctx context.Context

	stream  pb.Fleet_AnswerServer // set before the opened channel is closed
	unacked chan struct{}         // one element for each input message that the node has not acknowledged
}

// callLocal calls a node connected to this server. It returns errNotHere for any other node.
func (s *Server) callLocal(ctx context.Context, nodeID string, c *pb.Call) (*Response, error) {
	s.mu.Lock()
	sess := s.sessions[nodeID]
	s.mu.Unlock()
	if sess == nil {
		return nil, errNotHere
	}
	select {
	case sess.calls <- struct{}{}:
	default:
		return nil, cluster.Errorf(cluster.CodeUnavailable, "node %s already has %d calls in flight; retry later",
			nodeID, MaxCalls)
	}
	ctx, cancel := context.WithCancel(ctx)
	a := &call{
		id: rand.Text(), nodeID: nodeID, server: s, opened: make(chan struct{}),
		chunks: make(chan *pb.AnswerChunk, responseQueue), ctx: ctx, unacked: make(chan struct{}, pb.InputWindow),
	}
	resp := &Response{recv: a.recv, send: a.sendInput, end: func() {
		cancel()
		s.mu.Lock()
		delete(s.pendingCalls, a.id)
		s.mu.Unlock()
		<-sess.calls
	}}
	s.mu.Lock()
	s.pendingCalls[a.id] = a
	s.mu.Unlock()
	if err := a.send(sess, &pb.Call{Id: a.id, Request: c.Request}); err != nil {
		resp.Close()
		return nil, err
	}
	return resp, nil
}

// send sends the call and waits for the node to open its response stream.
func (a *call) send(sess *session, c *pb.Call) error {
	limit := a.server.cfg.ResponseTimeout
	wait := time.NewTimer(limit)
	defer wait.Stop()
	var err error
	var out chan<- *pb.ServerMessage
	allowed := sess.callsAllowed
	for {
		select {
		case <-allowed:
			allowed = nil
			out = sess.out
			continue
		case out <- &pb.ServerMessage{Message: &pb.ServerMessage_Call{Call: c}}:
			out = nil // send only once
			continue
		case <-a.opened:
		case <-wait.C:
			err = cluster.Errorf(cluster.CodeUnavailable, "node %s did not respond within %s", sess.nodeID, limit)
		case <-sess.ctx.Done():
			err = cluster.Errorf(cluster.CodeUnavailable, "node %s disconnected before it responded", sess.nodeID)
		case <-a.ctx.Done():
			err = a.ctx.Err()
		}
		return err
	}
}

func (a *call) sendInput(in *pb.AnswerInput) error {
	select {
	case a.unacked <- struct{}{}:
		return a.stream.Send(in)
	case <-a.stream.Context().Done():
		return io.ErrClosedPipe
	}
}

func (a *call) recv() (*pb.AnswerChunk, error) {
	select {
	case c, ok := <-a.chunks:
		if !ok && a.ctx.Err() != nil {
			return nil, a.ctx.Err()
		}
		if !ok && a.err != nil {
			return nil, cluster.Errorf(cluster.CodeUnavailable, "response from node was interrupted: %v", a.err)
		}
		if !ok {
			return nil, io.EOF
		}
		if c.Error != nil {
			return nil, fromWire(c.Error)
		}
		return c, nil
	case <-a.ctx.Done():
		return nil, a.ctx.Err()
	}
}

// One reads and closes a response that consists of a single chunk of at most MaxMessage bytes.
func (a *Response) One() ([]byte, error) {
	defer a.Close()
	c, err := a.Recv()
	if errors.Is(err, io.EOF) {
		return nil, cluster.Errorf(cluster.CodeInternal, "node sent an empty response")
	}
	if err != nil {
		return nil, err
	}
	return c.Data, nil
}

// Answer implements pb.FleetServer. It receives a node's response to one call.
func (s *Server) Answer(stream pb.Fleet_AnswerServer) error {
	client, err := s.identify(stream.Context(), "Answer")
	if err != nil {
		return err
	}
	c, err := stream.Recv()
	if err != nil {
		return err
	}
	s.mu.Lock()
	a := s.pendingCalls[c.CallId]
	if a != nil && client.authorizeNode(a.nodeID) != nil {
		a = nil
	}
	if a != nil {
		delete(s.pendingCalls, c.CallId) // accept only one response per call
	}
	s.mu.Unlock()
	if a == nil {
		return status.Error(codes.NotFound, "call is no longer pending")
	}
	a.stream = stream
	close(a.opened)
	ended := make(chan struct{})
	go func() { // exits when the handler returns, which closes the stream
		defer close(a.chunks)
		defer close(ended)
		for ; err == nil; c, err = stream.Recv() {
			if c.InputAck && len(a.unacked) > 0 {
				<-a.unacked
			}
			hasStatus := c.Error != nil || c.Exited || c.Connected
			hasFileInfo := c.FileEvent != "" || c.File != ""
			if len(c.Data) == 0 && !hasStatus && !hasFileInfo {
				continue // the opening chunk, an acknowledgment or a heartbeat
			}
			select {
			case a.chunks <- c:
			case <-a.ctx.Done():
				return
			}
		}
		if !errors.Is(err, io.EOF) {
			a.err = err
		}
	}()
	select {
	case <-ended:
		if a.ctx.Err() == nil {
			return a.err
		}
	case <-a.ctx.Done():
	}
	return status.Error(codes.Canceled, "call canceled by the caller")
}

// CheckModel asks an attached node to load a model in a restricted process and returns the model's metadata. The
// error is one sentence that describes the problem with the model or reports that no node is available.
//
// Servers and agents start in any order, so CheckModel waits up to Config.CheckWait for a suitable node.
func (s *Server) CheckModel(ctx context.Context, m *cluster.ModelRef) (*cluster.ModelVersion, error) {
	waitCtx, cancel := context.WithTimeout(ctx, s.cfg.CheckWait)
	defer cancel()
	for {
		snap := s.cfg.Store.State().Snapshot()
		ws := state.WatchSet{}
		ws.Add(snap.Abandoned())
		s.mu.Lock()
		ws.Add(s.attached)
		s.mu.Unlock()
		v, err := s.checkNow(ctx, snap.Nodes(ws, ""), m)
		if cluster.CodeOf(err) != cluster.CodeUnavailable {
			return v, err
		}
		if ws.WatchCtx(waitCtx) != nil {
			return nil, cmp.Or(ctx.Err(), err)
		}
	}
}

// callUnary makes a call whose response is a single chunk.
func (s *Server) callUnary(ctx context.Context, nodeID string, call *pb.Call) ([]byte, error) {
	a, err := s.Call(ctx, nodeID, call)
	if err != nil {
		return nil, err
	}
	return a.One()
}

// checkNow tries each suitable node in turn until one responds.
func (s *Server) checkNow(
	ctx context.Context, nodes []*cluster.Node, m *cluster.ModelRef,
) (*cluster.ModelVersion, error) {
	request := &pb.CheckModelRequest{Digest: m.Digest, Size: m.Size, Name: m.Name, Manifest: m.Manifest}
	for _, n := range nodes {
		d := n.Drivers["onnx"]
		usable := n.Status == cluster.NodeStatusReady && d != nil && d.Healthy
		if !usable {
			continue
		}
		b, err := s.callUnary(ctx, n.ID, &pb.Call{Request: &pb.Call_CheckModel{CheckModel: request}})
		if cluster.CodeOf(err) == cluster.CodeUnavailable {
			continue // try the next node
		}
		if err != nil {
			return nil, err
		}
		v := new(cluster.ModelVersion)
		if err := cluster.UnmarshalReport(b, v); err != nil {
			return nil, cluster.Errorf(cluster.CodeInternal, "decode model check response from node %s: %v", n.ID, err)
		}
		return v, nil
	}
	return nil, cluster.Errorf(cluster.CodeUnavailable,
		"no connected node can check models now: start an agent whose onnx driver is healthy "+
			"(see `rxvision node status NODE`)")
}
