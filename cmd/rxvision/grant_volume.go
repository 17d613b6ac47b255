//go:build !laptop

package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/firstboot"
)

func newGrantVolume() *cobra.Command {
	var (
		c connect.Flags
		s setupFlags
		g firstboot.VolumeGrant
	)
	cmd := &cobra.Command{
		Use:   "grant-volume NAME DIR",
		Short: `Offer a folder of this node to "rxvision run --mount"`,
		Long: `Adds a read-only host volume to the agent's settings, and restarts the agent. Tasks keep running.
Run it as root, on each node that has the folder. Running it again is safe.

--policy also adds a host_volume rule to an ACL policy. That needs a management token, and applies to all nodes.`,
		Example: "  rxvision agent grant-volume lab /mnt/lab --policy research",
		Args:    cobra.ExactArgs(2),
	}
	c.Add(cmd)
	cmd.Flags().StringSliceVar(&g.Policies, "policy", nil, "ACL policy whose tokens may mount the volume; repeatable")
	cmd.Flags().BoolVar(&g.Writable, "writable", false, "also allow writing")
	return s.command(cmd, func(ctx context.Context, cfg firstboot.Config, args []string) error {
		api, err := c.Client()
		if err != nil {
			return err
		}
		g.Name, g.Path = args[0], args[1]
		file, err := firstboot.GrantVolume(ctx, cfg, api, g)
		if err != nil {
			return err
		}
		if g.Policies == nil {
			fmt.Fprintln(cmd.ErrOrStderr(), "No policy was changed. To let a team mount the volume, add --policy.")
		}
		return c.Print(cmd, struct{ File string }{file}, "Wrote %s. To use it: rxvision run --mount %s", file, g.Name)
	})
}
