package hook

import (
	"context"
	"crypto/rand"
	"net"
	"net/netip"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

// A loopback is a port that the agent serves on a task's own loopback interface. Other tasks may reach that address,
// so each run of the task gets a secret. A hook keeps it in its state, and the next agent listens there again.
type loopback struct {
	Port      uint16 // 0: the task has no address
	Namespace string // path of the group's network namespace, or ""
	Secret    string

	listener net.Listener // nil unless open has opened it and nothing serves it yet
}

// open chooses the port and the secret for the task's next run.
func (p *loopback) open(node *Services, c *driver.Config) (err error) {
	if p.listener, err = node.ListenIn(c.Network.Namespace, "127.0.0.1:0"); err != nil {
		return err
	}
	p.Port = p.listener.Addr().(*net.TCPAddr).AddrPort().Port()
	p.Namespace = c.Network.Namespace
	p.Secret = rand.Text()
	return nil
}

func (p *loopback) address() netip.AddrPort {
	return netip.AddrPortFrom(netip.MustParseAddr("127.0.0.1"), p.Port)
}

// await returns the listener for a running task, or nil if ctx ends first. It reports a lasting failure once.
func (p *loopback) await(ctx context.Context, node *Services, run driver.Handle, report func(error)) net.Listener {
	for tries := 0; ; tries++ {
		l, err := p.listen(node, run.State())
		if err == nil {
			return l
		}
		if !sleep.For(ctx, time.Second) {
			return nil
		}
		if tries == 0 {
			report(err)
		}
	}
}

// listen returns a listener in the network of the running task. The network of a container can be known only now.
func (p *loopback) listen(node *Services, run driver.State) (net.Listener, error) {
	namespace := p.Namespace
	if c := run.Container; c.ID != "" {
		first, err := proc.FindContained(c.ID, c.PID)
		if err != nil {
			return nil, err
		}
		namespace = first.NetworkNamespace()
		p.close()
	}
	if l := p.listener; l != nil {
		p.listener = nil
		return l, nil
	}
	return node.ListenIn(namespace, p.address().String())
}

func (p *loopback) close() {
	if p.listener != nil {
		p.listener.Close()
		p.listener = nil
	}
}
