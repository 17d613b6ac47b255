//go:build !laptop

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/agent"
	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/internal/cli/local"
)

// simulation is the value of dev's --simulate-gpus.
type simulation struct{ nodes, gpus int }

const (
	maxSimulated    = 16 // nodes, and GPUs on each
	simulatedPrefix = "simulated-"
	faultDir        = "gpu-faults" // in the data directory of a simulated node
)

func (*simulation) Type() string { return "string" }

func (s *simulation) String() string {
	if s.nodes == 0 {
		return ""
	}
	return fmt.Sprintf("%dx%d", s.nodes, s.gpus)
}

func (s *simulation) Set(text string) error {
	nodes, gpus, _ := strings.Cut(text, "x")
	s.nodes, _ = strconv.Atoi(nodes) // 0 is refused
	s.gpus, _ = strconv.Atoi(gpus)
	if min(s.nodes, s.gpus) < 1 || max(s.nodes, s.gpus) > maxSimulated {
		return fmt.Errorf("expected NODESxGPUS such as 2x4, each from 1 to %d", maxSimulated)
	}
	return nil
}

// children returns the agents with simulated GPUs. They add to the arguments of dev's own agent, and leave to that one
// what a host has only once.
func (s *simulation) children(dataDir, agentAddr string, agentArgs []string) (children []local.Child) {
	const usersEach = 1000
	_, port, _ := net.SplitHostPort(agentAddr) // devConfig.check reports an invalid one
	for i := 1; i <= s.nodes; i++ {
		name := simulatedPrefix + strconv.Itoa(i)
		ip := fmt.Sprint("127.0.1.", i+1)
		firstUser := int(agent.DefaultUsers.Last) + 1 + (i-1)*usersEach
		children = append(children, local.Child{Name: name, Args: append(slices.Clone(agentArgs),
			"--name", name, "--simulated-gpus", strconv.Itoa(s.gpus), "--data-dir", filepath.Join(dataDir, name),
			"--http-addr", net.JoinHostPort(ip, port), "--task-addr", ip,
			"--task-users", fmt.Sprintf("%d-%d", firstUser, firstUser+usersEach-1), "--cgroup", "none",
			"--docker-host", "none", "--podman-host", "none", "--consul-addr", "none", "--spare-workers", "0",
		)})
	}
	return children
}

// await waits until the simulated nodes are ready.
func (s *simulation) await(ctx context.Context, api *client.Client, out io.Writer) error {
	if s.nodes == 0 {
		return nil
	}
	err := awaitReady(ctx, func(ctx context.Context) error {
		nodes, err := api.Nodes(ctx)
		missing := s.nodes
		for _, n := range nodes {
			if strings.HasPrefix(n.Name, simulatedPrefix) && n.Status == "ready" {
				missing--
			}
		}
		if missing > 0 {
			return errors.Join(err, errors.New("the simulated nodes did not start: see their logs"))
		}
		return err
	})
	if err != nil {
		return err
	}

	_, err = fmt.Fprintf(out, "simulating %s GPUs, which compute nothing\n", s)
	return err
}

func newDevFailGPU() *cobra.Command {
	var (
		dataDir string
		repair  bool
	)
	cmd := &cobra.Command{
		Use:     "fail-gpu ID",
		Short:   "Give a simulated GPU a fault, or repair it",
		Example: "  rxvision dev fail-gpu simulated-1-gpu-0",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			node, index, _ := strings.Cut(args[0], "-gpu-")
			_, indexErr := strconv.ParseUint(index, 10, 4)
			if _, err := os.Stat(filepath.Join(dataDir, filepath.Base(node))); errors.Join(err, indexErr) != nil {
				return fmt.Errorf("%s has no simulated GPU %q: `rxvision node gpu list simulated-1` lists some", dataDir, args[0])
			}
			file := filepath.Join(dataDir, filepath.Base(node), faultDir, filepath.Base(args[0]))
			if !repair {
				if err := os.MkdirAll(filepath.Dir(file), 0o700); err != nil {
					return err
				}
				return os.WriteFile(file, nil, 0o600)
			}
			if err := os.Remove(file); err != nil && !errors.Is(err, fs.ErrNotExist) {
				return err
			}
			fmt.Fprintln(cmd.OutOrStdout(), "the GPU returns to service after its next self-test")
			return nil
		},
	}
	cmd.Flags().StringVar(&dataDir, "data-dir", local.DefaultDataDir, `data directory of "rxvision dev"`)
	cmd.Flags().BoolVar(&repair, "repair", false, "remove the fault")
	return cmd
}
