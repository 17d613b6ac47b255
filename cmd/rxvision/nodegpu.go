//go:build !laptop

package main

import (
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
)

func newNodeGPU() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "gpu",
		Short: "List, cordon and uncordon a node's GPUs and MIG slices",
		Long: `Nodes detect GPU failures automatically. A failed GPU receives no new allocations, and its
existing allocations are migrated. It returns to service once it passes a self-test.

These commands let you override the state of a single device, which is a GPU or a MIG slice.
Overrides persist across agent restarts.`,
	}
	cmd.AddCommand(newGPUList(), newGPUCordon(), newGPUUncordon())
	return cmd
}

// onNode resolves a node name or ID prefix and calls f with the node's ID.
func onNode(cmd *cobra.Command, c *connect.Flags, node string, f func(api *client.Client, id string) error) error {
	api, err := c.Client()
	if err != nil {
		return err
	}
	id, err := api.FindNode(cmd.Context(), node)
	if err != nil {
		return err
	}
	return f(api, id)
}

func newGPUList() *cobra.Command {
	var c connect.Flags
	cmd := &cobra.Command{
		Use:   "list NODE",
		Short: "List a node's devices with their health and allocations",
		Args:  cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return onNode(cmd, &c, args[0], func(api *client.Client, id string) error {
				list, err := api.Devices(cmd.Context(), id)
				if err != nil {
					return err
				}
				if c.JSON {
					return cli.PrintJSON(cmd.OutOrStdout(), list)
				}
				var rows [][]string
				for _, d := range list {
					health := "healthy"
					order := "-"
					if d.TakenBy != "" {
						health = cluster.DeviceTaken + ", by " + d.TakenBy
					}
					if !d.Healthy {
						health = d.HealthDescription
					}
					if d.Order != nil {
						if order = d.Order.Order; !d.Order.Healthy {
							order += "; node reports: " + d.Order.HealthDescription
						}
					}
					rows = append(rows, []string{d.ID, d.Group, health, order, strconv.Itoa(len(d.Allocations))})
				}
				return show.Table(cmd.OutOrStdout(), "ID|Group|Health|Override|Allocations", rows)
			})
		},
	}
	c.Add(cmd)
	return cmd
}

func newGPUCordon() *cobra.Command {
	var (
		c      connect.Flags
		move   bool
		reason string
	)
	cmd := &cobra.Command{
		Use:     "cordon NODE UUID",
		Short:   "Stop placing new allocations on a device",
		Example: "  rxvision node gpu cordon gpu-17 GPU-5f1c… -reason 'fan rattles' -move",
		Args:    cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			return onNode(cmd, &c, args[0], func(api *client.Client, id string) error {
				return api.OrderDevice(cmd.Context(), id, &apitype.DeviceOrder{
					Device: args[1], Order: cluster.DeviceCordon, Move: move, Reason: reason,
				})
			})
		},
	}
	c.Add(cmd)
	cmd.Flags().BoolVar(&move, "move", false, "also migrate the allocations that are using the device")
	cmd.Flags().StringVar(&reason, "reason", "", "reason to display with the device")
	return cmd
}

func newGPUUncordon() *cobra.Command {
	var (
		c     connect.Flags
		force bool
	)
	cmd := &cobra.Command{
		Use:   "uncordon NODE UUID",
		Short: "Return a device to service",
		Args:  cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			return onNode(cmd, &c, args[0], func(api *client.Client, id string) error {
				o := &apitype.DeviceOrder{Device: args[1]}
				if force {
					o.Order = cluster.DeviceTrust
				}
				return api.OrderDevice(cmd.Context(), id, o)
			})
		},
	}
	c.Add(cmd)
	cmd.Flags().BoolVar(&force, "force", false,
		"use the device even though its node reports it as unhealthy, until the node reports a different problem")
	return cmd
}

func newInterrupt() *cobra.Command {
	var (
		c        connect.Flags
		deadline time.Duration
		reason   string
	)
	cmd := &cobra.Command{
		Use:   "interrupt NODE",
		Short: "Drain a node that is about to shut down",
		Long: `Drains a node as if it had received a spot interruption notice. The node receives no new
allocations. Batch allocations migrate immediately, and services follow their migrate blocks.
Halfway to the deadline, all remaining allocations are stopped so that their tasks have time
to exit.

To cancel, run "rxvision node drain NODE --undo".`,
		Example: "  rxvision node interrupt gpu-17 -deadline 2m",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return onNode(cmd, &c, args[0], func(api *client.Client, id string) error {
				if err := api.InterruptNode(
					cmd.Context(), id, &apitype.NodeInterruption{Deadline: deadline, Reason: reason},
				); err != nil {
					return err
				}
				return c.Print(cmd, nil, "node %s is draining", id)
			})
		},
	}
	c.Add(cmd)
	cmd.Flags().DurationVar(&deadline, "deadline", 2*time.Minute, "time until the node shuts down")
	cmd.Flags().StringVar(&reason, "reason", "", "reason to display with the node")
	return cmd
}
