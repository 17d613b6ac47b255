//go:build !laptop

package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/cmd/internal/firstboot"
	"github.com/rxvision/rxvision/cmd/internal/login"
)

func newServerResetToken() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "reset-token",
		Short: "Replace a lost first token",
		Long: `Creates a new management token, prints it, and deletes the region's first token. Keys that the old
token has created keep working, and so do all other tokens. Run it as root on a server's host.`,
		Args: cobra.NoArgs,
	}
	return new(setupFlags).command(cmd, func(ctx context.Context, cfg firstboot.Config, _ []string) error {
		l, err := firstboot.ResetToken(ctx, cfg)
		if err != nil {
			return err
		}
		fmt.Fprintln(cmd.ErrOrStderr(), "The old first token no longer works. If you have a recovery file, "+
			"renew it with `rxvision server init --backup URL`.\nThe new token is:")
		fmt.Fprintln(cmd.OutOrStdout(), l.Token)

		saved, _ := login.Load() // a damaged login is replaced
		if saved.Address == "" || saved.Address == l.Address || saved.CA == l.CA {
			_, err = l.Save()
		}
		return err
	})
}
