package server

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/raftstore"
	"github.com/rxvision/rxvision/raftstore/logstore"
	"github.com/rxvision/rxvision/raftstore/recovery"
	"github.com/rxvision/rxvision/raftstore/snapshot"
	"github.com/rxvision/rxvision/scheduler"
	"github.com/rxvision/rxvision/scheduler/capacity"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/fleet"
	"github.com/rxvision/rxvision/server/setupsync"
)

// This file connects packages that do not import each other. Each adapter implements one package's interface in terms
// of another package.

// dryRuns uses the scheduler to implement the API's dry runs. Only the leader knows a job's queue position, so dryRuns
// asks the leader through the store.
type dryRuns struct {
	runs  *scheduler.DryRuns
	store *raftstore.Store
}

func (p dryRuns) DryRun(ctx context.Context, snap *state.Snapshot, job *cluster.Job) (*api.DryRun, error) {
	res, err := p.runs.DryRun(ctx, snap, job, cluster.TimeOf(time.Now()))
	if err != nil {
		return nil, err
	}
	follow := slices.DeleteFunc(slices.Clone(res.Plan.Evals), func(e *cluster.Evaluation) bool {
		return e.ID == res.Plan.EvalID
	})
	return &api.DryRun{Annotations: res.Annotations, Failed: res.Failed, Evals: follow}, nil
}

func (p dryRuns) WhatIf(ctx context.Context, snap *state.Snapshot, job *cluster.Job) (*cluster.Explanation, error) {
	return p.runs.WhatIf(ctx, snap, job, cluster.TimeOf(time.Now()))
}

func (p dryRuns) Queue(ctx context.Context, snap *state.Snapshot) (*cluster.Queue, error) {
	return p.runs.Queue(ctx, snap, cluster.TimeOf(time.Now()))
}

func (p dryRuns) Explain(
	ctx context.Context, snap *state.Snapshot, key cluster.JobKey,
) (*cluster.Explanation, error) {
	x, err := p.runs.Explain(ctx, snap, key, cluster.TimeOf(time.Now()))
	if err != nil || x == nil || len(x.Evaluations) == 0 {
		return x, err
	}
	q, err := json.Marshal(leaderQuery{JobKey: key})
	if err != nil {
		return nil, err
	}
	response, err := p.store.Ask(ctx, q)
	switch {
	case cluster.CodeOf(err) == cluster.CodeUnsupported, status.Code(err) == codes.Unimplemented:
		// The leader runs an older version. Return the explanation without the queue position.
		return x, nil
	case err != nil:
		return nil, err
	}
	return x, json.Unmarshal(response, &x.Queue)
}

// ScalingStatus returns the result of the leader's last evaluation of a scaling policy.
func (p dryRuns) ScalingStatus(ctx context.Context, id string) (*cluster.ScalingStatus, error) {
	q, err := json.Marshal(leaderQuery{Policy: id})
	if err != nil {
		return nil, err
	}
	response, err := p.store.Ask(ctx, q)
	if err != nil {
		return nil, err
	}
	var s *cluster.ScalingStatus
	return s, json.Unmarshal(response, &s)
}

// leaderQuery is a request to the leader for a job's queue position or a scaling policy's status, or a report on
// shipping.
type leaderQuery struct {
	cluster.JobKey
	Policy   string          `json:",omitempty"`
	Setup    json.RawMessage `json:",omitempty"`
	Shipping json.RawMessage `json:",omitempty"`
}

// leaderQueryHandler returns a handler that serves a leaderQuery from in-memory state. The shipper may be nil.
func leaderQueryHandler(
	sched *scheduler.Scheduler, shipper *recovery.Shipper, syncer *setupsync.Syncer, serverID string,
) raftstore.QueryHandler {
	return func(ctx context.Context, request []byte) ([]byte, error) {
		var q leaderQuery
		if err := json.Unmarshal(request, &q); err != nil {
			return nil, cluster.Errorf(cluster.CodeInvalid, "invalid leader query: %v", err)
		}
		if q.Setup != nil {
			return syncer.Answer(ctx, q.Setup)
		}
		if q.Shipping != nil {
			if shipper == nil {
				return nil, cluster.Errorf(cluster.CodeUnsupported, "the leader runs without --backup")
			}
			return shipper.Answer(serverID, q.Shipping)
		}
		var response any
		var err error
		if q.Policy != "" {
			response, err = sched.ScalingStatus(q.Policy)
		} else {
			response, err = sched.Position(q.JobKey)
		}
		if err != nil {
			return nil, err
		}
		return json.Marshal(response)
	}
}

// demandOf implements api.DemandFunc.
func demandOf(snap *state.Snapshot, ws state.WatchSet) (any, uint64) {
	d := capacity.DemandOf(snap, ws, time.Now())
	return d, d.Index
}

// archives exposes the store's snapshot archives to the API.
type archives struct{ store *raftstore.Store }

func (a archives) Save(ctx context.Context) (*api.Archive, error) {
	return apiArchive(a.store.SaveLocalArchive(ctx))
}

func apiArchive(ar *snapshot.Archive, err error) (*api.Archive, error) {
	if err != nil {
		return nil, err
	}
	return &api.Archive{ReadCloser: ar, Length: ar.Length, Digest: ar.Digest}, nil
}

func (a archives) Restore(ctx context.Context, r io.Reader) error {
	_, err := a.store.RestoreArchive(ctx, r)
	return err
}

// readOnlyArchives replaces the archives adapter while this server's disk is not writable.
type readOnlyArchives struct{ store *raftstore.ReadOnly }

func (a readOnlyArchives) Save(ctx context.Context) (*api.Archive, error) {
	return apiArchive(a.store.SaveArchive(ctx))
}

func (a readOnlyArchives) Restore(context.Context, io.Reader) error { return a.store.Err() }

// servers exposes the region's servers to the API. Calling stop shuts down this server.
type servers struct {
	store *raftstore.Store
	stop  func()
}

func (s servers) Peers() ([]api.Peer, uint64, error) {
	configured, index, err := s.store.Servers()
	if err != nil {
		return nil, 0, err
	}
	members := map[string]bool{}
	for _, m := range configured {
		members[m.ID] = true
	}
	var out []api.Peer
	for _, m := range s.store.Members() {
		out = append(out, api.Peer{
			ID: m.ID, Name: m.Name, Region: m.Region, Datacenter: m.Datacenter, Version: m.Version, Address: m.RaftAddr,
			HTTPAddr: m.HTTPAddr, RPCAddr: m.RPCAddr, Status: m.Status, Leader: m.Leader, Voter: m.Voter,
			Member: members[m.ID],
		})
	}
	return out, index, nil
}

func (s servers) Remove(ctx context.Context, id string) error { return s.store.RemoveServer(ctx, id) }

func (s servers) Leave(ctx context.Context) error {
	if err := s.store.Leave(ctx); err != nil {
		return err
	}
	s.stop()
	return nil
}

func (s servers) Transfer(ctx context.Context, id string) error {
	return s.store.TransferLeadership(ctx, id)
}

func (s servers) Health(ctx context.Context) (*api.ServersHealth, error) {
	h, err := s.store.Health(ctx)
	if err != nil {
		return nil, err
	}
	out := &api.ServersHealth{
		Healthy: h.Healthy, FailureTolerance: h.FailureTolerance, Leader: h.Leader, Voters: h.Voters,
	}
	for _, p := range h.Servers {
		out.Servers = append(out.Servers, api.PeerHealth{
			ID: p.ID, Name: p.Name, Address: p.Address, SerfStatus: p.Status, Version: p.Version, Leader: p.Leader,
			LastContact: p.LastContact, LastTerm: p.LastTerm, LastIndex: p.LastIndex, Healthy: p.Healthy, Voter: p.Voter,
			StableSince: p.StableSince,
		})
	}
	return out, nil
}

func (s servers) Disk() error { return diskError(s.store.DiskState()) }

func diskError(d logstore.DiskState) error {
	if d.OK {
		return nil
	}
	return cluster.Errorf(cluster.CodeUnavailable, "this server has been unable to write since %s: %s",
		d.Since.UTC().Format(time.RFC3339), d.Reason)
}

// readOnlyServers replaces the servers adapter while this server's disk is not writable.
type readOnlyServers struct {
	store *raftstore.ReadOnly
	conf  *Config
}

func (f readOnlyServers) Peers() ([]api.Peer, uint64, error) {
	configured, index, err := f.store.Servers()
	var out []api.Peer
	for _, m := range configured {
		out = append(out, api.Peer{
			ID: m.ID, Name: m.Name, Region: f.conf.Region, Datacenter: f.conf.Datacenter, Address: m.Address,
			Status: "failed", Voter: m.Voter, Member: true,
		})
	}
	return out, index, err
}

func (f readOnlyServers) Remove(context.Context, string) error { return f.store.Err() }

func (f readOnlyServers) Leave(context.Context) error { return f.store.Err() }

func (f readOnlyServers) Transfer(context.Context, string) error { return f.store.Err() }

func (f readOnlyServers) Health(context.Context) (*api.ServersHealth, error) {
	return nil, f.store.Err()
}

func (f readOnlyServers) Disk() error { return diskError(f.store.DiskState()) }

// peerNet connects the fleet server to the other servers.
type peerNet struct{ store *raftstore.Store }

func (n peerNet) Self() string { return n.store.ID() }

func (n peerNet) Servers() (ids []string) {
	for _, m := range n.store.Members() {
		if m.Status != raftstore.MemberLeft {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

func (n peerNet) Leader() (id string, ok bool) {
	id, _ = n.store.Leader()
	return id, id != ""
}

func (n peerNet) Contact() time.Duration { return n.store.LastContact() }

func (n peerNet) Listener() net.Listener { return n.store.PeerListener() }

func (n peerNet) Dial(ctx context.Context, serverID string) (net.Conn, error) {
	return n.store.DialPeer(ctx, serverID)
}

// nodeCaller sends requests to nodes over their existing streams.
type nodeCaller struct{ fleet *fleet.Server }

// frames converts a node's response chunks to API frames.
type frames struct{ *fleet.Response }

func (f frames) Next() (api.Frame, error) {
	c, err := f.Recv()
	if err != nil {
		return api.Frame{}, err
	}
	return api.Frame{Data: c.Data, File: c.File, Offset: c.Offset, FileEvent: c.FileEvent}, nil
}

func (n nodeCaller) stream(ctx context.Context, nodeID string, call *pb.Call) (api.Frames, error) {
	start := n.fleet.Call
	if call.GetLogs().GetFollow() || call.GetFile().GetFollow() {
		start = n.fleet.Follow
	}
	a, err := start(ctx, nodeID, call)
	if err != nil {
		return nil, err
	}
	return frames{a}, nil
}

func (n nodeCaller) unary(ctx context.Context, nodeID string, call *pb.Call) (json.RawMessage, error) {
	a, err := n.fleet.Call(ctx, nodeID, call)
	if err != nil {
		return nil, err
	}
	return a.One()
}

// exec makes a call that returns no data. It is unrelated to Exec, which runs a command inside a task.
func (n nodeCaller) exec(ctx context.Context, nodeID string, call *pb.Call) error {
	a, err := n.fleet.Call(ctx, nodeID, call)
	if err != nil {
		return err
	}
	defer a.Close()
	for {
		if _, err := a.Recv(); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
	}
}

func (n nodeCaller) Logs(ctx context.Context, nodeID string, r api.LogsRequest) (api.Frames, error) {
	return n.stream(ctx, nodeID, &pb.Call{Request: &pb.Call_Logs{Logs: &pb.LogsRequest{
		AllocId: r.AllocID, Task: r.Task, Type: r.Type, Follow: r.Follow, Origin: r.Origin, Offset: r.Offset,
	}}})
}

func (n nodeCaller) File(ctx context.Context, nodeID string, r api.FileRequest) (api.Frames, error) {
	return n.stream(ctx, nodeID, &pb.Call{Request: &pb.Call_File{File: &pb.FileRequest{
		AllocId: r.AllocID, Op: r.Op, Path: r.Path, Origin: r.Origin, Offset: r.Offset, Limit: r.Limit, Follow: r.Follow,
	}}})
}

func (n nodeCaller) Exec(ctx context.Context, nodeID string, r api.ExecRequest) (api.ExecSession, error) {
	a, err := n.fleet.Call(ctx, nodeID, &pb.Call{Request: &pb.Call_Exec{Exec: &pb.ExecRequest{
		AllocId: r.AllocID, Task: r.Task, Args: r.Args, Terminal: r.Terminal, Port: uint32(r.Port),
	}}})
	if err != nil {
		return nil, err
	}
	return execSession{a}, nil
}

// execSession converts between the exec messages of the API and those of a node.
type execSession struct{ *fleet.Response }

func (s execSession) Send(in api.ExecInput) error {
	return s.Response.Send(&pb.AnswerInput{
		Data: in.Stdin.Data, Close: in.Stdin.Close, Height: uint32(in.Size.Height), Width: uint32(in.Size.Width),
	})
}

func (s execSession) Next() (api.ExecOutput, error) {
	switch c, err := s.Recv(); {
	case err != nil:
		return api.ExecOutput{}, err
	case c.Exited:
		return api.ExecOutput{Exited: true, Result: &api.ExecResult{ExitCode: int(c.ExitCode)}}, nil
	case c.Stderr:
		return api.ExecOutput{Stderr: api.ExecData{Data: c.Data}}, nil
	default:
		return api.ExecOutput{Stdout: api.ExecData{Data: c.Data}}, nil
	}
}

func (n nodeCaller) NodeStats(ctx context.Context, nodeID string) (json.RawMessage, error) {
	return n.unary(ctx, nodeID, &pb.Call{Request: &pb.Call_NodeStats{NodeStats: &pb.NodeStatsRequest{}}})
}

func (n nodeCaller) AllocStats(ctx context.Context, nodeID, allocID, task string) (json.RawMessage, error) {
	return n.unary(ctx, nodeID, &pb.Call{
		Request: &pb.Call_AllocStats{AllocStats: &pb.AllocStatsRequest{AllocId: allocID, Task: task}},
	})
}

func (n nodeCaller) Checks(ctx context.Context, nodeID, allocID string) (json.RawMessage, error) {
	return n.unary(ctx, nodeID, &pb.Call{Request: &pb.Call_Checks{Checks: &pb.ChecksRequest{AllocId: allocID}}})
}

func (n nodeCaller) ProvisionVolume(ctx context.Context, v *cluster.HostVolume) (string, error) {
	request := &pb.VolumeRequest{Volume: cluster.Marshal(v)}
	path, err := n.unary(ctx, v.NodeID, &pb.Call{Request: &pb.Call_Volume{Volume: request}})
	return string(path), err
}

func (n nodeCaller) DeleteVolume(ctx context.Context, v *cluster.HostVolume) error {
	request := &pb.VolumeRequest{Volume: cluster.Marshal(v), Delete: true}
	return n.exec(ctx, v.NodeID, &pb.Call{Request: &pb.Call_Volume{Volume: request}})
}

func (n nodeCaller) Restart(ctx context.Context, nodeID string, r api.RestartRequest) error {
	return n.exec(ctx, nodeID, &pb.Call{
		Request: &pb.Call_Restart{Restart: &pb.RestartRequest{AllocId: r.AllocID, Task: r.Task, AllTasks: r.AllTasks}},
	})
}

func (n nodeCaller) Signal(ctx context.Context, nodeID string, r api.SignalRequest) error {
	return n.exec(ctx, nodeID, &pb.Call{
		Request: &pb.Call_Signal{Signal: &pb.SignalRequest{AllocId: r.AllocID, Task: r.Task, Signal: r.Signal}},
	})
}
