package jobcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/net/netutil"
	"golang.org/x/time/rate"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/explain"
)

const (
	// maxForwarded limits the connections to one port. Further ones wait.
	maxForwarded = 64
	// forwardQuiet is the least time between two messages about failed connections.
	forwardQuiet = 5 * time.Second
)

func newJobForward() *cobra.Command {
	var (
		c         connect.Flags
		namespace string
		target    taskSelector
	)
	cmd := &cobra.Command{
		Use:   "forward JOB [LOCAL:]PORT...",
		Short: "Reach a port of a job from this machine",
		Long: `Listens on 127.0.0.1, and tunnels each connection through the API to the task's own 127.0.0.1.
It follows the job to other nodes. The token needs the capability alloc-exec.`,
		Example: "  rxvision job forward notebook 8888\n  rxvision job forward train 16006:6006",
		Args:    cobra.MinimumNArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := c.ClientIn(namespace)
			if err != nil {
				return err
			}
			if _, err := api.Job(cmd.Context(), args[0]); err != nil {
				return fmt.Errorf("job %q: %w", args[0], err)
			}
			ports, err := ListenOnPorts(args[1:], false)
			if err != nil {
				return err
			}
			defer forwardPorts(cmd.Context(), api, args[0], target, ports, &attach.Printer{Err: cmd.ErrOrStderr()})()
			addresses := map[uint16]string{}
			for _, p := range ports {
				addresses[p.remote] = p.listener.Addr().String()
			}
			if err := c.Print(cmd, addresses, "press Ctrl-C to end"); err != nil {
				return err
			}
			<-cmd.Context().Done()
			return nil
		},
	}
	c.Add(cmd)
	connect.AddNamespace(cmd, &namespace)
	target.addFlags(cmd)
	return cmd
}

// A Port connects a local listener with a port of a task.
type Port struct {
	listener net.Listener
	remote   uint16
}

// ListenOnPorts opens a listener for each [LOCAL:]PORT. With sameHost, it skips those that the task itself will need.
func ListenOnPorts(specs []string, sameHost bool) (ports []Port, err error) {
	defer func() {
		if err != nil {
			ClosePorts(ports)
		}
	}()
	for _, spec := range specs {
		localText, remoteText, _ := strings.Cut(spec, ":")
		local, localErr := strconv.ParseUint(localText, 10, 16)
		remote, remoteErr := strconv.ParseUint(cmp.Or(remoteText, localText), 10, 16)
		if errors.Join(localErr, remoteErr) != nil || remote == 0 {
			return ports, fmt.Errorf("port %q: use a number up to 65535, or LOCAL:PORT", spec)
		}
		if sameHost && local == remote {
			continue
		}
		l, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", local))
		if err != nil {
			return ports, fmt.Errorf("%w: choose another local port, or let 0:%d pick one", err, remote)
		}
		ports = append(ports, Port{netutil.LimitListener(l, maxForwarded), uint16(remote)})
	}
	return ports, nil
}

// ClosePorts closes the listeners that ListenOnPorts has opened.
func ClosePorts(ports []Port) {
	for _, p := range ports {
		p.listener.Close()
	}
}

// taskSelector selects a task of a job. Empty fields match all.
type taskSelector struct {
	alloc, group, task string
	rank               string // as at the end of an allocation's name, such as "[1]"
}

var errNotRunning = errors.New("no matching task is running")

func (t *taskSelector) addFlags(cmd *cobra.Command) {
	cmd.Flags().StringVar(&t.alloc, "alloc", "", "ID or ID prefix of the allocation (default: the first that runs)")
	cmd.Flags().StringVar(&t.task, "task", "", "name of the task (default: the first that runs)")
}

func (t taskSelector) matches(a *client.AllocationStub) bool {
	inGroup := t.group == "" || t.group == a.TaskGroup
	return inGroup && strings.HasPrefix(a.ID, t.alloc) && strings.HasSuffix(a.Name, t.rank)
}

// find returns the first running task that matches. In a gang, that is one of rank 0.
func (t taskSelector) find(ctx context.Context, api *client.Client, job string) (alloc, task string, _ error) {
	allocs, err := api.JobAllocations(ctx, job)
	if err != nil {
		return "", "", err
	}
	slices.SortFunc(allocs, func(a, b *client.AllocationStub) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), explain.NewestFirst(a, b))
	})
	for _, a := range allocs {
		if a.ClientStatus != cluster.AllocClientRunning || !t.matches(a) {
			continue
		}
		for _, name := range slices.Sorted(maps.Keys(a.TaskStates)) {
			if s := a.TaskStates[name]; s != nil && s.State == cluster.TaskStateRunning && cmp.Or(t.task, name) == name {
				return a.ID, name, nil
			}
		}
	}
	return "", "", errNotRunning
}

// forwardPorts tunnels the connections to some ports, until the returned function is called.
func forwardPorts(
	ctx context.Context, api *client.Client, job string, to taskSelector, ports []Port, out *attach.Printer,
) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	for _, p := range ports {
		out.Notice("%s leads to port %d of the job", p.listener.Addr(), p.remote)
		sometimes := &rate.Sometimes{Interval: forwardQuiet}
		tunnel := func(conn net.Conn) {
			defer conn.Close()
			alloc, task, err := to.find(ctx, api, job)
			if err == nil {
				err = api.Forward(ctx, alloc, task, p.remote, conn)
			}
			if err != nil && ctx.Err() == nil {
				sometimes.Do(func() { out.Notice("a connection to port %d has failed: %v", p.remote, err) })
			}
		}
		wg.Go(func() {
			for {
				conn, err := p.listener.Accept()
				if err != nil {
					return
				}
				wg.Go(func() { tunnel(conn) })
			}
		})
	}
	return func() {
		cancel()
		ClosePorts(ports)
		wg.Wait()
	}
}
