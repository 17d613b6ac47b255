//go:build !laptop

package main

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	nomad "github.com/hashicorp/nomad/api"
	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/server/console"
)

func newNodeStatus() *cobra.Command {
	var c connect.Flags
	cmd := &cobra.Command{
		Use:   "status [NODE]",
		Short: "List nodes, or show one with its drivers, devices, allocations and events",
		Args:  cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 1 {
				return onNode(cmd, &c, args[0], func(api *client.Client, id string) error {
					n, allocs, err := api.Node(cmd.Context(), id)
					if err != nil {
						return err
					}
					if c.JSON {
						return cli.PrintJSON(cmd.OutOrStdout(), map[string]any{"Node": n, "Allocations": allocs})
					}
					return printNode(cmd.OutOrStdout(), n, allocs)
				})
			}
			api, err := c.Client()
			if err != nil {
				return err
			}
			nodes, err := api.Nodes(cmd.Context())
			if err != nil {
				return err
			}
			if c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), nodes)
			}
			gpus, err := gpusByNode(cmd.Context(), api)
			if err != nil {
				return err
			}
			var rows [][]string
			for _, n := range nodes {
				var drivers []string
				for _, name := range slices.Sorted(maps.Keys(n.Drivers)) {
					if d := n.Drivers[name]; d != nil && d.Detected && d.Healthy {
						drivers = append(drivers, name)
					}
				}
				rows = append(rows, []string{
					show.ShortID(n.ID), n.Name, n.NodePool, n.Datacenter, nodeState(n.Status, n.SchedulingEligibility, n.Drain),
					show.Dash(gpus[n.ID]), show.Dash(strings.Join(drivers, ",")),
				})
			}
			return show.Table(cmd.OutOrStdout(), "ID|NAME|POOL|DATACENTER|STATUS|GPUS|DRIVERS", rows)
		},
	}
	c.Add(cmd)
	return cmd
}

// gpusByNode describes the GPUs of each node that has any, by ID.
func gpusByNode(ctx context.Context, api *client.Client) (map[string]string, error) {
	texts := map[string]string{}
	for offset := 0; ; offset += console.MaxPage {
		var page console.Page[console.NodeRow]
		query := url.Values{"offset": {strconv.Itoa(offset)}}
		if err := api.Call(ctx, http.MethodGet, []string{"console", "nodes"}, query, nil, &page); err != nil {
			return nil, err
		}
		for _, n := range page.Rows {
			texts[n.ID] = n.DescribeGPUs()
		}
		if offset+console.MaxPage >= page.Total {
			return texts, nil
		}
	}
}

func nodeState(status, eligibility string, draining bool) string {
	switch {
	case draining:
		return status + ", draining"
	case eligibility != nomad.NodeSchedulingEligible:
		return status + ", " + eligibility
	}
	return status
}

func printNode(w io.Writer, n *nomad.Node, allocs []*nomad.Allocation) error {
	status := nodeState(n.Status, n.SchedulingEligibility, n.Drain)
	if n.StatusDescription != "" {
		status += ": " + n.StatusDescription
	}
	about := [][]string{{"name", n.Name}, {"pool", n.NodePool}, {"datacenter", n.Datacenter}, {"status", status}}
	var drivers, devices, running, events [][]string
	if r := n.NodeResources; r != nil {
		about = append(about, []string{"resources", fmt.Sprintf("%d MHz, %d MiB of memory, %d MiB of disk",
			r.Cpu.CpuShares, r.Memory.MemoryMB, r.Disk.DiskMB)})
		for _, group := range r.Devices {
			for _, d := range group.Instances {
				devices = append(devices, []string{d.ID, group.ID(), fmt.Sprint(d.Healthy), show.Dash(d.HealthDescription)})
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(n.Drivers)) {
		if d := n.Drivers[name]; d != nil {
			drivers = append(drivers, []string{name, fmt.Sprint(d.Detected && d.Healthy), d.HealthDescription})
		}
	}
	for _, a := range allocs {
		if !a.ClientTerminalStatus() {
			running = append(running, []string{show.ShortID(a.ID), a.Namespace, a.JobID, a.TaskGroup, a.ClientStatus})
		}
	}
	for _, e := range n.Events {
		events = append(events, []string{show.Time(e.Timestamp.UnixNano()), e.Subsystem, e.Message})
	}

	err := show.Table(w, "id|"+cli.Escape(n.ID), about)
	section := func(heading string, rows [][]string) {
		if len(rows) > 0 && err == nil {
			fmt.Fprintln(w)
			err = show.Table(w, heading, rows)
		}
	}
	section("DRIVER|HEALTHY|DETAILS", drivers)
	section("DEVICE|KIND|HEALTHY|DETAILS", devices)
	section("ALLOCATION|NAMESPACE|JOB|GROUP|STATUS", running)
	section("EVENT (UTC)|SUBSYSTEM|MESSAGE", events)
	return err
}
