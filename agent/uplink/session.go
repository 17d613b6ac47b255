package uplink

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/dial"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// A session is one stream to one server. After the handshake, one goroutine receives and another one sends.
type session struct {
	local      Local
	updates    *updates
	heartbeats *heartbeatTracker
	samples    <-chan []*pb.Sample
	leaving    <-chan struct{}
	mlflow     *atomic.Bool // see Client.HasMLflow
	stream     pb.Fleet_AttachClient
	ttls       chan time.Duration // passes the newest TTL to the sender; capacity 1

	// The remaining fields belong to the receiver.
	calls       *calls
	address     string
	epoch       *dial.Epoch
	move        func()      // ends the session in favor of another server
	attempt     *attempt    // holds the current TTL
	watchdog    *time.Timer // cancels the session if the server stays silent
	helloSent   time.Time   // when the hello was sent
	synced      time.Time   // when the first desired state was applied
	answers     bool        // the server answers heartbeats
	partitioned bool        // the server is fenced or cut off, so it cannot renew the node's TTL
}

// runSession runs one session until it fails. It returns the session's duration, measured from when desired state was
// first applied.
func (c *Client) runSession(ctx context.Context, local Local, server dial.Choice, at *attempt) (time.Duration, error) {
	client := pb.NewFleetClient(server.Conn)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	s := &session{
		local:      local,
		updates:    c.updates,
		heartbeats: &c.heartbeats,
		samples:    c.samples,
		leaving:    c.leaving,
		mlflow:     &c.mlflow,
		ttls:       make(chan time.Duration, 1),
		calls:      &calls{handle: local.Handle, log: c.cfg.Log, client: client},
		attempt:    at,
		address:    server.Address,
		epoch:      c.cfg.Epoch,
		move:       func() { cancel(errMoving) },
		watchdog:   time.AfterFunc(at.welcomeTimeout(), func() { cancel(errSilent) }),
	}
	defer s.watchdog.Stop()
	at.cursor.Look(ctx, at.promptWelcome(), s.move)
	welcome, err := s.handshake(ctx, client, server.Again)
	if err != nil {
		return 0, sessionError(ctx, err)
	}
	c.cfg.Log.Info("attached to server", "server", welcome.Server, "address", server.Address, "ttl", at.ttl)
	c.mlflow.Store(welcome.Mlflow)
	c.setAttached(ctx, client)
	defer c.setAttached(ctx, nil)
	return s.serve(ctx, cancel)
}

// handshake opens the stream, sends a Hello message and waits for the Welcome. If anyServer is true, the node also
// accepts a server that is cut off from its peers.
func (s *session) handshake(ctx context.Context, client pb.FleetClient, anyServer bool) (*pb.Welcome, error) {
	stream, err := client.Attach(ctx)
	if err != nil {
		return nil, err
	}
	s.stream = stream
	s.helloSent = time.Now()
	hello := &pb.Hello{
		Protocol: protocolVersion,
		Node:     cluster.Marshal(s.local.Node.Record()),
		Session:  uuid.NewString(),
		Any:      anyServer,
		Epoch:    s.epoch.Highest(),
	}
	hello.Timeline, hello.Known = s.local.Allocs.Known()
	if err := stream.Send(&pb.NodeMessage{Message: &pb.NodeMessage_Hello{Hello: hello}}); err != nil {
		return nil, streamError(stream, err)
	}
	first, err := stream.Recv()
	if !s.watchdog.Stop() {
		return nil, errSilent
	}
	if err != nil {
		return nil, err
	}
	welcome := first.GetWelcome()
	if welcome == nil {
		return nil, errors.New("the server's first message is not a Welcome")
	}
	if err := s.epoch.Admit(s.address, welcome.Epoch); err != nil {
		return nil, err
	}
	ttl, err := ttlOf(welcome)
	if err != nil {
		return nil, err
	}
	s.attempt.ttl = ttl
	s.answers = welcome.Answers
	s.setPartitioned(ctx, welcome.Alone)
	return welcome, nil
}

// setPartitioned records whether the server is fenced or cut off. The node stays with such a server only until another
// one becomes reachable.
func (s *session) setPartitioned(ctx context.Context, partitioned bool) {
	s.partitioned = partitioned
	if partitioned {
		s.attempt.cursor.Look(ctx, 0, s.move)
	} else {
		s.attempt.cursor.Stay()
	}
}

// serve sends and receives until either fails, then waits for the session's goroutines.
func (s *session) serve(ctx context.Context, cancel context.CancelCauseFunc) (served time.Duration, err error) {
	s.updates.newStream()
	ttl := s.attempt.ttl
	var sender sync.WaitGroup
	sender.Go(func() {
		if err := s.send(ctx, ttl); err != nil {
			cancel(err)
		}
	})
	err = s.receive(ctx)
	if !s.synced.IsZero() {
		served = time.Since(s.synced)
	}
	s.heartbeats.finish(time.Now())
	cancel(nil)
	s.calls.wg.Wait()
	sender.Wait()
	return served, err
}

// receive handles the server's messages until the stream fails.
func (s *session) receive(ctx context.Context) error {
	for {
		if s.answers {
			s.watchdog.Reset(s.heartbeats.timeout(s.attempt.ttl))
		}
		m, err := s.stream.Recv()
		s.watchdog.Stop()
		if err != nil {
			return sessionError(ctx, err)
		}
		switch m := m.Message.(type) {
		case *pb.ServerMessage_Desired:
			err = s.onDesired(m.Desired)
		case *pb.ServerMessage_Heartbeat:
			s.onHeartbeat(ctx, m.Heartbeat)
		case *pb.ServerMessage_Ack:
			s.updates.ack(m.Ack.Seq)
		case *pb.ServerMessage_Call:
			s.calls.start(ctx, m.Call)
		case *pb.ServerMessage_Welcome:
			s.mlflow.Store(m.Welcome.GetMlflow())
			err = s.onWelcome(m.Welcome)
		}
		if err != nil {
			return err
		}
	}
}

func (s *session) onDesired(d *pb.Desired) error {
	if err := s.epoch.Admit(s.address, d.Epoch); err != nil {
		return err
	}
	if err := s.local.Allocs.Apply(d); err != nil {
		return err
	}
	if !s.partitioned {
		// Record the contact without waiting for a heartbeat, because a new allocation may have a disconnect timeout.
		s.local.Allocs.RecordContact(s.helloSent, s.attempt.ttl)
	}
	if s.synced.IsZero() {
		s.synced = time.Now()
	}
	return nil
}

func (s *session) onHeartbeat(ctx context.Context, h *pb.Heartbeat) {
	s.setPartitioned(ctx, h.Alone)
	if sent := s.heartbeats.finish(time.Now()); !sent.IsZero() && !s.partitioned {
		s.local.Allocs.RecordContact(sent, s.attempt.ttl)
	}
}

// onWelcome handles a Welcome message in mid-session, which the server sends to change the TTL.
func (s *session) onWelcome(w *pb.Welcome) error {
	ttl, err := ttlOf(w)
	if err != nil {
		return err
	}
	s.attempt.ttl = ttl
	select { // discard a TTL that the sender has not picked up yet
	case <-s.ttls:
	default:
	}
	s.ttls <- ttl
	return nil
}

// send is the stream's only sender. It must not wait for anything but the stream.
func (s *session) send(ctx context.Context, ttl time.Duration) error {
	beat := time.NewTicker(ttl / 4)
	defer beat.Stop()
	for {
		var m pb.NodeMessage
		select {
		case <-ctx.Done():
			return nil
		case <-s.leaving:
			return s.announceRestart()
		case ttl := <-s.ttls:
			beat.Reset(ttl / 4)
			continue
		case <-beat.C:
			s.heartbeats.start(time.Now())
			m.Message = &pb.NodeMessage_Heartbeat{Heartbeat: &pb.Heartbeat{}}
		case samples := <-s.samples:
			m.Message = &pb.NodeMessage_Samples{Samples: &pb.Samples{Samples: samples}}
		case <-s.local.Node.Changed():
			m.Message = &pb.NodeMessage_Node{Node: &pb.NodeChanged{Node: cluster.Marshal(s.local.Node.Record())}}
		case <-s.updates.wake:
			seq, records := s.nextBatch(ctx)
			if records == nil {
				continue
			}
			m.Message = &pb.NodeMessage_Allocs{Allocs: &pb.AllocUpdates{Seq: seq, Allocs: records}}
		}
		switch err := s.stream.Send(&m); {
		case errors.Is(err, io.EOF):
			return nil // the receiver gets the cause; calling Recv here too could block it forever
		case err != nil:
			return err
		}
	}
}

// announceRestart sends a last node record and closes the stream's sending side. The server ends the session once it
// has stored the record.
func (s *session) announceRestart() error {
	n := *s.local.Node.Record()
	n.Revision++
	n.Attributes = map[string]string{cluster.AttrRestarting: "true"}
	maps.Copy(n.Attributes, s.local.Node.Record().Attributes)
	changed := &pb.NodeMessage_Node{Node: &pb.NodeChanged{Node: cluster.Marshal(&n)}}
	return errors.Join(s.stream.Send(&pb.NodeMessage{Message: changed}), s.stream.CloseSend())
}

// nextBatch waits briefly for more status changes and returns them. The returned slice is nil if there is nothing to
// send.
func (s *session) nextBatch(ctx context.Context) (seq uint64, records [][]byte) {
	select {
	case <-time.After(batchWindow):
	case <-s.updates.urgent:
	case <-ctx.Done():
		return 0, nil
	}
	return s.updates.next()
}

// errSilent ends a session whose server appears to hang, so that the client can try another one.
var errSilent = errors.New("the server is not responding")

// errMoving ends a session with a slow, fenced or cut-off server once there is an alternative.
var errMoving = errors.New("the server is slow, fenced or cut off, and another one is reachable")

// sessionError returns the cause of the session's cancellation if there is one, and err otherwise.
func sessionError(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); cause != nil {
		return cause
	}
	return err
}

func ttlOf(w *pb.Welcome) (time.Duration, error) {
	ttl := time.Duration(w.TtlMs) * time.Millisecond
	if ttl < time.Millisecond || ttl > maxTTL {
		return 0, fmt.Errorf("the server sent an invalid TTL of %s", ttl)
	}
	return ttl, nil
}

// streamError returns the underlying error when Send fails with io.EOF. No other goroutine may be receiving from the
// stream.
func streamError(stream pb.Fleet_AttachClient, err error) error {
	if errors.Is(err, io.EOF) {
		_, err = stream.Recv()
	}
	return err
}
