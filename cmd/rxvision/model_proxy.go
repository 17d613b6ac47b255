//go:build !laptop

package main

import (
	"context"
	"encoding/json"
	"net"
	"os"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/agent/modelproxy"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/worker"
)

// newModelProxy returns the command that agents run beside a task with its own model server.
func newModelProxy() *cobra.Command {
	var identity worker.Identity
	cmd := &cobra.Command{
		Use:    "model-proxy JSON",
		Short:  "Connect gateways to a task's own model server",
		Hidden: true,
		Args:   cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			var c modelproxy.Config
			if err := json.Unmarshal([]byte(args[0]), &c); err != nil {
				return err
			}
			if trial := os.Getenv(modelproxy.TrialVariable); trial != "" {
				if err := json.Unmarshal([]byte(trial), &c.Trial); err != nil {
					return err
				}
			}
			log, err := cli.NewLogger(cmd.ErrOrStderr(), "info")
			if err != nil {
				return err
			}
			// The agent has checked the address, which is not loopback in a network namespace.
			material, secure, err := mutualTLS(identity)("127.0.0.1:0", log, nil)
			if err != nil {
				return err
			}
			l, err := net.Listen("tcp", c.Listen)
			if err != nil {
				return err
			}

			var g errgroup.Group
			reloading, cancel := context.WithCancel(cmd.Context())
			if material != nil {
				g.Go(func() error { return material.Run(reloading) })
			}
			g.Go(func() error {
				defer cancel()
				return modelproxy.Run(cmd.Context(), c, l, secure, log)
			})
			return g.Wait()
		},
	}
	identityFlags(cmd, &identity)
	return cmd
}
