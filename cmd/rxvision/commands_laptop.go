//go:build laptop

package main

import (
	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/internal/cli"
)

func runAsChild() {}

func addCommands(root *cobra.Command) {
	root.Long = `This is the client of rxvision for laptops. It runs jobs and deploys models on a cluster: start with
"rxvision login". The servers, the agents and "rxvision dev" are in the packages for Linux.`
	addGroup(root, "Get started", newLogin(), newLogout())
	addGroup(root, "Work with jobs and models",
		newRun(), newJob(), newCheckpoint(), newModel(), newInfer(), newBatch(), newLogs(), newCost())
	root.AddCommand(newVersion())
}

func loadSettings(cmd *cobra.Command) error { return cli.FlagsFromEnv(cmd) }
