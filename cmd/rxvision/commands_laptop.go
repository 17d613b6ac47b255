//go:build laptop

package main

import (
	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/cmd/internal/infercmd"
	"github.com/rxvision/rxvision/cmd/internal/jobcmd"
	"github.com/rxvision/rxvision/cmd/internal/modelcmd"
	"github.com/rxvision/rxvision/cmd/internal/runcmd"
	"github.com/rxvision/rxvision/cmd/internal/teamcmd"
	"github.com/rxvision/rxvision/internal/cli"
)

func runAsChild() {}

func addCommands(root *cobra.Command) {
	root.Long = `This is the client of rxvision for laptops. It runs jobs and deploys models on a cluster: start with
"rxvision login". The servers, the agents and "rxvision dev" are in the packages for Linux.`
	addGroup(root, "Get started", newLogin(), newLogout())
	addGroup(root, "Work with jobs and models",
		runcmd.New(), jobcmd.NewQueue(), jobcmd.New(), jobcmd.NewCheckpoint(), modelcmd.New(),
		infercmd.New(), runcmd.NewBatch(), jobcmd.NewLogs(), newCost())
	addGroup(root, "Work in a team", teamcmd.NewTeam(), teamcmd.NewUser(), teamcmd.NewKey(), teamcmd.NewSecret())
	root.AddCommand(newVersion())
}

func loadSettings(cmd *cobra.Command) error { return cli.FlagsFromEnv(cmd) }
