package api

import (
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

func (s *Server) listDevices(r *request) (any, error) {
	id, err := fullUUID(r.params["id"], "node")
	if err != nil {
		return nil, err
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		n := snap.Node(ws, id)
		if n == nil {
			return missing(snap, ws, state.TableNodes, "node not found")
		}
		holders := map[string][]string{}
		visible := r.visibility(acl.ReadJob)
		for _, a := range snap.AllocsHolding(ws, id) {
			shown := ""
			if visible(a.Namespace) {
				shown = a.ID
			}
			a.AllocatedResources.Devices(func(device string) bool {
				holders[device] = append(holders[device], shown)
				return true
			})
		}
		list := []*apitype.Device{}
		for _, g := range n.NodeResources.Devices {
			for _, d := range g.Instances {
				list = append(list, &apitype.Device{
					ID: d.ID, Group: g.ID(), Healthy: d.Healthy, HealthDescription: d.HealthDescription,
					UnhealthySince: d.UnhealthySince, TakenBy: d.TakenBy,
					Order: n.DeviceOrders[d.ID], Allocations: holders[d.ID],
				})
			}
		}
		return query.Result{Body: list, Index: max(n.ModifyIndex, snap.Index(ws, state.TableAllocs))}
	})
}

func (s *Server) orderDevice(r *request) (any, error) {
	var req apitype.DeviceOrder
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	return s.changeNode(r, func(id string) state.Command {
		cmd := &state.OrderDevice{NodeID: id, DeviceID: req.Device}
		if req.Order != "" {
			cmd.Order = &cluster.DeviceOrder{Order: req.Order, Move: req.Move, Reason: req.Reason}
		}
		return cmd
	})
}

// maxInterruption is the longest allowed deadline for a node interruption.
const maxInterruption = 24 * time.Hour

func (s *Server) interruptNode(r *request) (any, error) {
	var req apitype.NodeInterruption
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	if req.Deadline <= 0 || req.Deadline > maxInterruption {
		return nil, badRequest("invalid interruption deadline %s: want more than 0 and at most %s",
			req.Deadline, maxInterruption)
	}
	if req.Reason == "" {
		req.Reason = "by an operator"
	}
	return s.changeNode(r, func(id string) state.Command {
		return &state.UpdateDrain{
			NodeID: id, Strategy: &cluster.DrainStrategy{Deadline: req.Deadline, Interrupted: true},
			Meta: map[string]string{cluster.InterruptedBy: req.Reason},
		}
	})
}
