//go:build !laptop

package main

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/recoverycmd"
	"github.com/rxvision/rxvision/cmd/internal/settings"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/server"
)

const enableDebugUsage = "serve profiles and host details to anyone if ACLs are disabled"

func newServer() *cobra.Command {
	var (
		c        = server.DefaultConfig()
		leave    leaveFlags
		logLevel string
	)
	cmd := &cobra.Command{
		Use:   "server",
		Short: "Run a server, which hosts the state, scheduler, HTTP API and model registry",
		Long: `Runs a server. A region has 1, 3 or 5 servers, which replicate its state with Raft.

"rxvision server init" and "rxvision server join" set up a host with everything that follows.

To create a region by hand, give each server the number of servers (--bootstrap-expect) and the
address of at least one other (--retry-join). Servers started later join the existing region, through
--retry-join or "nomad server join". Servers require TLS; see "rxvision tls ca create".

SIGHUP reloads the certificates and the log level. SIGTERM stops the server, but it remains a
member of the region. To remove it, use "rxvision server leave" or --leave-on-terminate.`,
		Example: "  rxvision server init\n  rxvision server --config /etc/rxvision/server",
		Args:    cobra.NoArgs,
	}
	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		if c.Logger, c.Reload, err = settings.DaemonLogger(cmd, newServer, logLevel); err != nil {
			return err
		}
		c.Version = cli.Version
		c.TuneGC = os.Getenv("GOGC") == "" // respect an explicit GOGC
		c.LeaveOn = leave.on
		return server.Run(cmd.Context(), c)
	}

	f := cmd.Flags()
	addServerFlags(f, &c)
	f.BoolVar(&leave.interrupt, "leave-on-interrupt", false, "leave the region before exiting on SIGINT")
	f.BoolVar(&leave.terminate, "leave-on-terminate", false, "leave the region before exiting on SIGTERM")
	f.StringVar(&logLevel, "log-level", "info", "log level: debug, info, warn or error")
	settings.AddConfig(cmd, func() error { return errors.Join(c.Check(), checkLogLevel(logLevel)) }, "log-level")
	cmd.AddCommand(newServerInit(), newServerJoin(), newServerToken(), newServerResetToken(), newServerRestore())
	cmd.AddCommand(recoverycmd.NewServerRebuild(), recoverycmd.NewServerRebuildLog(), recoverycmd.NewServerRecover(),
		newServerLeave(), recoverycmd.NewServerAdopt())
	return cmd
}

func checkLogLevel(level string) error {
	if err := cli.SetLevel(new(slog.LevelVar), level); err != nil {
		return fmt.Errorf("--log-level %w", err)
	}
	return nil
}

// leaveFlags selects the signals on which a server leaves its region.
type leaveFlags struct{ interrupt, terminate bool }

// on implements server.Config.LeaveOn.
func (l leaveFlags) on(cause error) bool {
	s, _ := errors.AsType[cli.StopSignal](cause)
	return s.Signal == os.Interrupt && l.interrupt || s.Signal == syscall.SIGTERM && l.terminate
}

func newServerLeave() *cobra.Command {
	var c connect.Flags
	cmd := &cobra.Command{
		Use:   "leave [NAME]",
		Short: "Remove a server from its region and shut it down",
		Long: `Removes the named server, or the server at --address, from its region. The server transfers
leadership if it is the leader, leaves the Raft cluster and exits. It rejoins if it is restarted.

The command fails if the remaining servers would not have a quorum. To remove a dead server,
use "nomad server force-leave".`,
		Example: "  rxvision server leave\n  rxvision server leave s3",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			client, err := c.Client()
			if err != nil {
				return err
			}
			who := "the server"
			if len(args) == 1 {
				who = "server " + args[0]
				if c.Address, err = client.ServerAddr(cmd.Context(), args[0]); err != nil {
					return err
				}
				if client, err = c.Client(); err != nil {
					return err
				}
			}
			if err := client.Leave(cmd.Context()); err != nil {
				return err
			}
			return c.Print(cmd, nil, "%s has left its region and is shutting down", who)
		},
	}
	c.Add(cmd)
	return cmd
}
