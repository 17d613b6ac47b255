package node

import (
	"context"
	"time"

	"github.com/rxvision/rxvision/agent/spot"
	"github.com/rxvision/rxvision/cluster"
)

// spotTimeout limits how long detectSpot waits for the provider at startup.
const spotTimeout = 10 * time.Second

// detectSpot determines whether the node is a spot instance, and restores any interruption notice that a previous
// agent stored.
func (m *Monitor) detectSpot(ctx context.Context) error {
	m.spot = m.cfg.Spot
	if m.cfg.Notices == nil {
		return m.cfg.Store.SaveInterruption(nil)
	}
	ctx, cancel := context.WithTimeout(ctx, spotTimeout)
	defer cancel()
	isSpot, err := m.cfg.Notices.Spot(ctx)
	if err != nil {
		m.cfg.Log.Warn("cannot determine whether this is a spot instance; assuming that it is", "error", err)
	}
	m.spot = m.spot || isSpot || err != nil
	m.interruption, err = m.cfg.Store.Interruption() // applies until the provider reports otherwise
	return err
}

// watchNotices stores interruption notices and publishes them in the node record.
func (m *Monitor) watchNotices(ctx context.Context) {
	m.cfg.Notices.Watch(ctx, func(n *spot.Notice) {
		var interruption *cluster.Interruption
		if n != nil {
			interruption = &cluster.Interruption{Reason: n.Reason}
			if !n.At.IsZero() {
				interruption.At = cluster.TimeOf(n.At)
			}
			m.cfg.Log.Warn("received an interruption notice for this node", "reason", n.Reason, "at", n.At)
		}
		if err := m.cfg.Store.SaveInterruption(interruption); err != nil {
			m.cfg.Log.Error("cannot store the interruption notice", "error", err)
		}
		m.mu.Lock()
		m.interruption = interruption
		m.mu.Unlock()
		m.Refresh()
	})
}

// addSpot adds the spot attribute and any interruption notice to n.
func (m *Monitor) addSpot(n *cluster.Node) {
	if m.spot {
		n.Attributes[cluster.AttrSpot] = "true"
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	n.Interruption = m.interruption
	reclaimed := m.interruption != nil && m.interruption.At != 0 // the provider's deadline holds
	if m.shutdown != nil && !reclaimed {
		n.Interruption = m.shutdown
	}
}

// AnnounceShutdown makes the servers drain the node, so that its tasks have exited by the given time. The notice is not
// stored, so the next agent withdraws it.
func (m *Monitor) AnnounceShutdown(by time.Time) {
	m.mu.Lock()
	m.shutdown = &cluster.Interruption{
		Code: cluster.ReasonShutdown, Reason: cluster.ReasonShutdown.Text(), At: cluster.TimeOf(by),
	}
	m.mu.Unlock()
	m.Refresh()
}
