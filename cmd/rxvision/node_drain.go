//go:build !laptop

package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"
	"time"

	nomad "github.com/hashicorp/nomad/api"
	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/internal/sleep"
)

func newNodeDrain() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "drain NODE",
		Short: "Move a node's work elsewhere, or return the node to service",
		Long: `Gives a node no new work, and waits until it is empty. Services move to other nodes right away. Runs
have until the deadline to finish, and then continue on another node from their stored files.
If you interrupt the command, the drain goes on.`,
		Example: "  rxvision node drain gpu-2 --deadline 10m\n  rxvision node drain gpu-2 --undo",
		Args:    cobra.ExactArgs(1),
	}
	deadline := cmd.Flags().Duration("deadline", time.Hour, "time after which the remaining work is stopped; 0 for now")
	undo := cmd.Flags().Bool("undo", false, "end any drain, and give the node work again")
	cmd.MarkFlagsMutuallyExclusive("deadline", "undo")

	return connect.Command(cmd, func(c *connect.Flags, api *client.Client, args []string) error {
		ctx := cmd.Context()
		id, err := api.FindNode(ctx, args[0])
		if err != nil {
			return err
		}
		request := nomad.NodeUpdateDrainRequest{NodeID: id, MarkEligible: *undo}
		if !*undo {
			request.DrainSpec = &nomad.DrainSpec{Deadline: max(*deadline, time.Nanosecond)} // to Nomad, 0 means never
		}
		if err := api.Call(ctx, http.MethodPut, []string{"node", id, "drain"}, nil, request, nil); err != nil {
			return err
		}
		if *undo {
			return c.Print(cmd, nil, "Node %s gets work again.", args[0])
		}

		if err := awaitDrain(ctx, api, id, c.Progress(cmd)); err != nil {
			return err
		}
		return c.Print(cmd, nil, "Node %[1]s is empty. To use it again: rxvision node drain --undo %[1]s", args[0])
	})
}

// liveAllocs returns a node and the number of its allocations that have not ended.
func liveAllocs(ctx context.Context, api *client.Client, id string) (*nomad.Node, int, error) {
	node, allocs, err := api.Node(ctx, id)
	return node, len(slices.DeleteFunc(allocs, (*nomad.Allocation).ClientTerminalStatus)), err
}

func awaitDrain(ctx context.Context, api *client.Client, id string, progress io.Writer) error {
	for shown := 0; ; sleep.For(ctx, 500*time.Millisecond) {
		node, left, err := liveAllocs(ctx, api, id)
		switch {
		case err != nil:
			return err
		case node.SchedulingEligibility != cluster.NodeIneligible:
			return fmt.Errorf("somebody has returned node %q to service", node.Name)
		case node.DrainStrategy == nil && left == 0:
			return nil
		case left != shown:
			fmt.Fprintf(progress, "allocations left: %d\n", left)
			shown = left
		}
	}
}

func newNodeRemove() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "remove NODE",
		Short: "Remove a node that is drained or down, and revoke its certificate",
		Long: `Deletes a node from the region. Its certificate and the token that it joined with stop working. The
host can return with "rxvision agent join" and a new token.`,
		Example: "  rxvision node drain gpu-2 && rxvision node remove gpu-2",
		Args:    cobra.ExactArgs(1),
	}
	force := cmd.Flags().Bool("force", false, "remove it without a drain; its runs lose what they have not stored")

	return connect.Command(cmd, func(c *connect.Flags, api *client.Client, args []string) error {
		ctx := cmd.Context()
		id, err := api.FindNode(ctx, args[0])
		if err != nil {
			return err
		}
		node, left, err := liveAllocs(ctx, api, id)
		if err != nil {
			return err
		}
		drained := node.SchedulingEligibility == cluster.NodeIneligible && node.DrainStrategy == nil && left == 0
		inService := !drained && node.Status != cluster.NodeStatusDown
		if inService && !*force {
			return fmt.Errorf("node %[1]s is in service: run `rxvision node drain %[1]s` first, or add --force", args[0])
		}

		err = api.DeleteEnrollment(ctx, cluster.RoleNode, id)
		if err != nil && cluster.CodeOf(err) != cluster.CodeNotFound { // not every node has enrolled
			return err
		}
		if err := api.Call(ctx, http.MethodPut, []string{"node", id, "purge"}, nil, nil, nil); err != nil {
			return err
		}
		return c.Print(cmd, nil, "Removed node %s. On its host, run: systemctl disable --now rxvision-agent", args[0])
	})
}
