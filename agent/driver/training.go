package driver

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/netip"
	"strconv"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/proc"
)

// training sets the variables that PyTorch's env:// and torchrun read. The job's env block overrides them. Sources:
// https://docs.pytorch.org/docs/stable/distributed.html and https://docs.pytorch.org/docs/stable/elastic/run.html.
func (e *Env) training(g *cluster.TaskGroup, alloc *cluster.Allocation, task *cluster.Task) {
	rank := strconv.Itoa(cluster.IndexOf(alloc.Name))
	size := strconv.Itoa(g.Count)
	if g.Gang != nil {
		e.AddDefaults(map[string]string{"RX_GANG_RANK": rank, "RX_GANG_SIZE": size})
	}
	if !g.SavesOnStop() || task.Lifecycle != nil {
		return
	}

	// By default, torchrun dies of other signals than these, and kills its workers 30 seconds after a signal.
	signals := "SIGTERM,SIGINT,SIGHUP,SIGQUIT"
	if sig, err := NoticeSignal(g, task); err == nil {
		signals += "," + unix.SignalName(sig)
	}
	e.AddDefaults(map[string]string{
		"PET_SIGNALS_TO_HANDLE":          signals,
		"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": strconv.Itoa(int(g.PreemptGrace().Seconds()) + 1),
	})

	master, device, ok := rendezvous(g, alloc)
	if !ok {
		return
	}
	processes := max(len(Devices(alloc, task.Name)), 1)
	address, port := master.Addr().String(), strconv.Itoa(int(master.Port()))
	e.AddDefaults(map[string]string{
		"MASTER_ADDR": address, "MASTER_PORT": port, "RANK": rank, "WORLD_SIZE": size, "NODE_RANK": rank,
		"PET_MASTER_ADDR": address, "PET_MASTER_PORT": port, "PET_NODE_RANK": rank, "PET_NNODES": size,
		"PET_NPROC_PER_NODE": strconv.Itoa(processes),
	})
	// Lightning starts the processes for a node's other GPUs only if LOCAL_RANK is unset.
	if processes == 1 {
		e.AddDefaults(map[string]string{"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"})
	}
	if master.Addr().Is6() {
		e.vars["PET_MASTER_ADDR"] = "[" + address + "]"
	}
	if device != "" {
		// Without the equals sign, NCCL would take the name as a prefix.
		e.AddDefaults(map[string]string{"GLOO_SOCKET_IFNAME": device, "NCCL_SOCKET_IFNAME": "=" + device})
	}
}

// gangMasterPort is the port of rank 0 in a gang's own network, where no other allocation can have taken it.
const gangMasterPort = 29500

// rendezvous returns the address at which a member reaches rank 0, and the interface that leads to the other members.
func rendezvous(g *cluster.TaskGroup, alloc *cluster.Allocation) (master netip.AddrPort, device string, ok bool) {
	rank := cluster.IndexOf(alloc.Name)
	if alloc.GangMembers == nil || rank < 0 || rank >= len(alloc.GangMembers.Addresses) {
		return master, "", false
	}
	if g.Network().Private() || alloc.NetworkMode() == cluster.NetworkBridge {
		return netip.AddrPortFrom(netip.MustParseAddr(cluster.GangAddress(0)), gangMasterPort), cluster.GangInterface, true
	}
	master, err := netip.ParseAddrPort(alloc.GangMembers.Addresses[0])
	own, _ := netip.ParseAddrPort(alloc.GangMembers.Addresses[rank]) // an invalid address is on no interface
	return master, interfaceWith(own.Addr()), err == nil
}

// interfaceWith returns the name of the node's interface that has an address, or "".
func interfaceWith(ip netip.Addr) string {
	if ip.IsLoopback() {
		return "lo"
	}
	devices, _ := net.Interfaces() // without a name, the libraries choose an interface themselves
	for _, d := range devices {
		addresses, _ := d.Addrs()
		for _, a := range addresses {
			if prefix, err := netip.ParsePrefix(a.String()); err == nil && prefix.Addr() == ip {
				return d.Name
			}
		}
	}
	return ""
}

// minShm is the size of /dev/shm that container engines use by default.
const minShm = 64 << 20

// shmSize returns the size of the task's /dev/shm in bytes. Unless it is configured, the task's memory is the only
// limit, because the files there count toward it.
func (c *Config) shmSize(configured int64) int64 { return cmp.Or(configured, max(c.Memory(), minShm)) }

// NoticeSignal returns the signal that asks a task to save its work.
func NoticeSignal(g *cluster.TaskGroup, t *cluster.Task) (syscall.Signal, error) {
	var name string
	if g.Preempt != nil {
		name = g.Preempt.Signal
	}
	if g.SavesOnStop() {
		name = cmp.Or(name, t.KillSignal)
	}
	return ParseSignal(name, syscall.SIGTERM)
}

// Notify sends a signal to the program that does a task's work, even if a script has started it. It may wait for that
// program's exit; see proc.Root.Notify.
func Notify(ctx context.Context, h Handle, sig syscall.Signal, exited func(syscall.WaitStatus)) error {
	root, err := rootOf(h.State())
	if err == nil {
		var delivered bool
		if delivered, err = root.Notify(ctx, sig, exited); delivered {
			return err
		}
	}
	if err := h.Signal(sig); err != nil {
		return err
	}
	if err != nil {
		return fmt.Errorf("only the task's first process got the signal: %w", err)
	}
	return nil
}

// ResumeNotice finishes a call of Notify that a previous agent began.
func ResumeNotice(ctx context.Context, h Handle, sig syscall.Signal, exited func(syscall.WaitStatus)) {
	if root, err := rootOf(h.State()); err == nil {
		root.ResumeNotice(ctx, sig, exited)
	}
}

func rootOf(s State) (proc.Root, error) {
	if !IsContainer(s.Driver) {
		return s.Identity.Root(), nil
	}
	first, err := proc.FindContained(s.Container.ID, s.Container.PID)
	if err != nil {
		return proc.Root{}, err
	}
	return first.Root(), nil
}
