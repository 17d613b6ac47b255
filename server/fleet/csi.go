package fleet

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Limits on attaching and detaching CSI volumes.
const (
	maxAttachers = 64 // volumes in progress at a time
	// csiCallTimeout limits a call to a plugin's agent. The agent gives the plugin less time, so that it can report why.
	csiCallTimeout = 3 * time.Minute
	// The delay after a failure doubles from minAttachRetry to maxAttachRetry.
	minAttachRetry = 500 * time.Millisecond
	maxAttachRetry = 30 * time.Second
	attachedWait   = 2 * time.Second // how long AttachedVolume waits before it explains the delay
	maxAttachError = 1024            // bytes
)

// CallController sends a request to a healthy controller of the volume's plugin.
func (s *Server) CallController(ctx context.Context, call *cluster.CSICall) (*cluster.CSIResult, error) {
	nodeID, _ := s.cfg.Store.State().Snapshot().CSIPlugins(nil)[call.Volume.PluginID].Controller()
	if nodeID == "" {
		return nil, cluster.NoCSIController(call.Volume.PluginID)
	}
	return s.callCSI(ctx, nodeID, call)
}

func (s *Server) callCSI(ctx context.Context, nodeID string, call *cluster.CSICall) (*cluster.CSIResult, error) {
	ctx, cancel := context.WithTimeout(ctx, csiCallTimeout)
	defer cancel()
	b, err := s.callUnary(ctx, nodeID, &pb.Call{Request: &pb.Call_Csi{Csi: cluster.Marshal(call)}})
	if err != nil {
		return nil, err
	}
	result := new(cluster.CSIResult)
	return result, cluster.UnmarshalReport(b, result)
}

// AttachedVolume implements pb.FleetServer. A node receives a volume's secrets only while it has a claim on the volume.
func (s *Server) AttachedVolume(ctx context.Context, req *pb.AttachedVolumeRequest) (*pb.AttachedVolumeReply, error) {
	client, err := s.identify(ctx, "AttachedVolume")
	if err != nil {
		return nil, err
	}
	if err := s.catchUp.wait(ctx); err != nil { // this server may lag behind the one that sent the allocation
		return nil, toStatus(cluster.Errorf(cluster.CodeUnavailable, "catch up with the leader: %v", err))
	}
	nodeID := s.cfg.Store.State().Snapshot().NodeOf(req.AllocId)
	if nodeID == "" {
		return nil, toStatus(cluster.Errorf(cluster.CodeNotFound, "unknown allocation %.40q", req.AllocId))
	}
	if err := client.authorizeNode(nodeID); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, attachedWait)
	defer cancel()
	for {
		snap := s.cfg.Store.State().Snapshot()
		ws := state.WatchSet{}
		ws.Add(snap.Abandoned())
		result, err := attachedVolume(snap, ws, req)
		if err == nil {
			if result.Volume, err = s.unseal(snap, result.Volume); err != nil {
				// Another server may have the key, and the volume may be registered again.
				return nil, toStatus(cluster.Errorf(cluster.CodeUnavailable, "%v", err))
			}
			return &pb.AttachedVolumeReply{Result: cluster.Marshal(result)}, nil
		}
		if cluster.CodeOf(err) != cluster.CodeUnavailable || ws.WatchCtx(ctx) != nil {
			return nil, toStatus(err)
		}
	}
}

func attachedVolume(
	snap *state.Snapshot, ws state.WatchSet, req *pb.AttachedVolumeRequest,
) (*cluster.CSIResult, error) {
	noClaim := cluster.Errorf(cluster.CodeNotFound, "allocation %.40q has no claim on the volume", req.AllocId)
	alloc := snap.Alloc(nil, req.AllocId)
	if alloc == nil {
		return nil, noClaim
	}
	i := slices.IndexFunc(alloc.Volumes(), func(v cluster.AllocatedVolume) bool { return v.Name == req.Name })
	if i < 0 {
		return nil, noClaim
	}
	claim := alloc.Volumes()[i].Claim(alloc.ID, alloc.NodeID)
	a := snap.CSIAttachment(ws, alloc.Namespace, alloc.Volumes()[i].Source, alloc.NodeID)
	if a == nil || !slices.Contains(a.Claims, claim) {
		return nil, noClaim
	}
	p := a.Publication(claim.Capability)
	if p == nil {
		return nil, cluster.Errorf(cluster.CodeUnavailable, "%s", cmp.Or(a.Error, "it is being attached to the node"))
	}
	return &cluster.CSIResult{Volume: snap.ClaimedCSIVolume(a, claim), PublishContext: p.Context}, nil
}

// unseal returns a volume from snap with its secrets. The volume may be nil.
func (s *Server) unseal(snap *state.Snapshot, v *cluster.CSIVolume) (*cluster.CSIVolume, error) {
	if v == nil || !v.Sealed {
		return v, nil
	}
	if s.cfg.Signer == nil {
		return nil, errors.New("this server has no keyring to decrypt the volume's secrets")
	}
	return s.cfg.Signer.UnsealCSIVolume(snap, v)
}

// volumeID identifies a CSI volume.
type volumeID struct{ namespace, id string }

// attachRetry is the attacher's memory of a volume that is in progress or has failed.
type attachRetry struct {
	busy  bool
	seen  uint64 // version of the attachments at the last attempt; any change is a reason to try again at once
	due   time.Time
	tries int // that have failed in a row
}

// attachVolumes attaches and detaches CSI volumes while this server is the leader. One goroutine at a time works on a
// volume, so a plugin sees the requests for it in order. Every step is idempotent, and a new leader repeats it.
func (s *Server) attachVolumes(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()
	var mu sync.Mutex
	retries := map[volumeID]*attachRetry{}
	slots := make(chan struct{}, maxAttachers)
	for ctx.Err() == nil {
		snap := s.cfg.Store.State().Snapshot()
		ws := state.WatchSet{}
		ws.Add(snap.Abandoned())
		versions := map[volumeID]uint64{}
		for _, a := range snap.UnsettledCSIAttachments(ws) {
			if id := (volumeID{a.Namespace, a.VolumeID}); versions[id] == 0 {
				versions[id] = attachmentsVersion(snap, id)
			}
		}
		mu.Lock()
		for id, r := range retries {
			if versions[id] == 0 && !r.busy {
				delete(retries, id)
			}
		}
		for id, version := range versions {
			r := cmp.Or(retries[id], &attachRetry{})
			resting := r.seen == version && time.Now().Before(r.due)
			if r.busy || resting || len(slots) == cap(slots) || !s.acting() {
				continue
			}
			retries[id] = r
			r.busy = true
			slots <- struct{}{}
			wg.Go(func() {
				seen := version
				err := s.cfg.Panics.Catch("volumes", id, func() (err error) {
					seen, err = s.settleVolume(ctx, id)
					return err
				})
				mu.Lock()
				defer mu.Unlock()
				<-slots
				if err == nil {
					*r = attachRetry{}
					return
				}
				delay := sleep.Pause(minAttachRetry, maxAttachRetry, r.tries)
				*r = attachRetry{seen: seen, due: time.Now().Add(delay), tries: r.tries + 1}
			})
		}
		mu.Unlock()
		s.awaitAttachments(ctx, ws, len(versions) > 0)
	}
}

// awaitAttachments waits for a change. While there is work, it also returns in time for retries and a new leadership.
func (s *Server) awaitAttachments(ctx context.Context, ws state.WatchSet, working bool) {
	if working {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, minAttachRetry/2)
		defer cancel()
	}
	_ = ws.WatchCtx(ctx) // the caller checks ctx
}

// attachmentsVersion returns the last index at which one of a volume's attachments changed.
func attachmentsVersion(snap *state.Snapshot, id volumeID) (version uint64) {
	for _, a := range snap.CSIAttachments(nil, id.namespace, id.id) {
		version = max(version, a.ModifyIndex)
	}
	return version
}

// settleVolume makes one attempt at each of a volume's unsettled attachments, detaching first. It records failures in
// the attachments, where users see them, and returns the version of the attachments afterwards.
func (s *Server) settleVolume(ctx context.Context, id volumeID) (version uint64, err error) {
	for _, leaving := range []bool{true, false} {
		for _, a := range s.cfg.Store.State().Snapshot().CSIAttachments(nil, id.namespace, id.id) {
			var failure error
			switch {
			case leaving && a.Leaving():
				failure = s.detach(ctx, a)
			case !leaving && !a.Leaving() && a.Waiting() != nil:
				failure = s.attach(ctx, a)
			}
			if failure != nil {
				s.recordAttachFailure(ctx, a, failure)
				err = failure
			}
		}
	}
	return attachmentsVersion(s.cfg.Store.State().Snapshot(), id), err
}

func (s *Server) recordAttachFailure(ctx context.Context, a *cluster.CSIAttachment, failure error) {
	update := state.NewCSIUpdate(a, cluster.CSIFailed)
	update.Error = fmt.Sprintf("%.*s", maxAttachError, failure)
	a = s.cfg.Store.State().Snapshot().CSIAttachment(nil, a.Namespace, a.VolumeID, a.NodeID)
	if a == nil || a.Error == update.Error || ctx.Err() != nil {
		return
	}
	_, err := s.cfg.Store.Apply(ctx, update)
	s.log.Warn("cannot attach or detach a CSI volume; retrying",
		"namespace", a.Namespace, "volume", a.VolumeID, "node", a.NodeID, "error", errors.Join(failure, err))
}

// attach makes a volume available to a node for the first claim that waits.
func (s *Server) attach(ctx context.Context, a *cluster.CSIAttachment) error {
	snap := s.cfg.Store.State().Snapshot()
	claim := *a.Waiting()
	v, err := s.unseal(snap, snap.ClaimedCSIVolume(a, claim))
	if err != nil {
		return err
	}
	if v == nil {
		return errors.New("the volume is no longer registered")
	}
	for _, other := range snap.CSIAttachments(nil, a.Namespace, a.VolumeID) {
		if other.Leaving() && claim.Restrictive() {
			return errors.New("it " + other.Lingers())
		}
	}
	plugin := cmp.Or(snap.CSIPlugins(nil)[v.PluginID], &cluster.CSIPlugin{})
	instance := plugin.Nodes[a.NodeID]
	if instance == nil || !instance.Healthy {
		return fmt.Errorf("plugin %q is not healthy on the node: see `nomad plugin status`", v.PluginID)
	}
	_, controller := plugin.Controller()
	if controller == nil && v.NeedsController {
		return cluster.NoCSIController(v.PluginID)
	}
	start := state.NewCSIUpdate(a, cluster.CSIAttaching)
	start.ExternalNodeID = a.ExternalNodeID
	if controller != nil && controller.Can(cluster.CSICanAttach) {
		start.ExternalNodeID = instance.ExternalNodeID
	}
	if !a.Started || a.ExternalNodeID != start.ExternalNodeID {
		if _, err := s.cfg.Store.Apply(ctx, start); err != nil {
			return err
		}
	}
	done := state.NewCSIUpdate(a, cluster.CSIAttached)
	done.Publication.Capability = claim.Capability
	if start.ExternalNodeID != "" {
		result, err := s.CallController(ctx, &cluster.CSICall{
			Op: cluster.CSIAttach, Volume: v, Capability: claim.Capability, ExternalNodeID: start.ExternalNodeID,
		})
		if err != nil {
			return err
		}
		done.Publication.Context = result.PublishContext
	}
	_, err = s.cfg.Store.Apply(ctx, done)
	return err
}

// detach takes a volume away from a node. A connected node must unmount it first. A lost node cannot be asked, so
// only the controller keeps it from writing.
func (s *Server) detach(ctx context.Context, a *cluster.CSIAttachment) error {
	if !a.Detaching {
		if _, err := s.cfg.Store.Apply(ctx, state.NewCSIUpdate(a, cluster.CSIDetaching)); err != nil {
			return err
		}
	}
	snap := s.cfg.Store.State().Snapshot()
	v := snap.CSIVolume(nil, a.Namespace, a.VolumeID)
	if v == nil { // deregistered by force
		return nil
	}
	if n := snap.Node(nil, a.NodeID); n != nil && !n.Gone() {
		release := &cluster.CSICall{Op: cluster.CSIRelease, Volume: &cluster.CSIVolume{Namespace: v.Namespace, ID: v.ID}}
		if _, err := s.callCSI(ctx, a.NodeID, release); err != nil {
			return err
		}
	}
	if a.ExternalNodeID != "" {
		unsealed, err := s.unseal(snap, v)
		if err != nil {
			return err
		}
		call := &cluster.CSICall{Op: cluster.CSIDetach, Volume: unsealed, ExternalNodeID: a.ExternalNodeID}
		if _, err := s.CallController(ctx, call); err != nil {
			return err
		}
	}
	_, err := s.cfg.Store.Apply(ctx, state.NewCSIUpdate(a, cluster.CSIDetached))
	return err
}
