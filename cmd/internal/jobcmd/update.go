package jobcmd

import (
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/internal/errtext"
)

func newJobUpdate() *cobra.Command {
	var (
		c         connect.Flags
		namespace string
		change    apitype.JobAdjustment
	)
	cmd := &cobra.Command{
		Use:   "update JOB",
		Short: "Extend a run or change its priority, without restarting it",
		Long: `Changes a batch job that waits or runs, with all its items. Only a management token can exceed
the team's maximum time or priority.`,
		Example: "  rxvision job update train --time 12h",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := c.ClientIn(namespace)
			if err != nil {
				return err
			}
			if err := api.AdjustJob(cmd.Context(), args[0], change); err != nil {
				return err
			}
			return c.Print(cmd, change, "updated %s", args[0])
		},
	}
	c.Add(cmd)
	connect.AddNamespace(cmd, &namespace)
	f := cmd.Flags()
	f.DurationVar(&change.TimeLimit, "time", 0, "total time limit of each task, from its start (default: unchanged)")
	f.IntVar(&change.Priority, "priority", 0, "priority from 1 to 100 (default: unchanged)")
	cmd.MarkFlagsOneRequired("time", "priority")
	return cmd
}

func stopGroup(cmd *cobra.Command, c *connect.Flags, api *client.Client, id, group string) error {
	change := apitype.JobAdjustment{StopGroup: group}
	if err := api.AdjustJob(cmd.Context(), id, change); err != nil {
		return err
	}
	return c.Print(cmd, change, "stopped %s of %s", group, id)
}

func stopOwnRuns(cmd *cobra.Command, c *connect.Flags, api *client.Client) error {
	ids, err := api.StopOwnRuns(cmd.Context())
	if err != nil {
		return err
	}
	if len(ids) == 0 {
		return c.Print(cmd, ids, "you have no runs to stop in this namespace")
	}
	return c.Print(cmd, ids, "stopped %s: %s", errtext.Count(len(ids), "run"), cluster.Printable(strings.Join(ids, ", ")))
}
