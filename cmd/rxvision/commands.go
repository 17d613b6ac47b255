//go:build !laptop

package main

import (
	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/agent/guest"
	"github.com/rxvision/rxvision/agent/render"
	"github.com/rxvision/rxvision/agent/unprivileged"
	"github.com/rxvision/rxvision/agent/unprivileged/download"
	"github.com/rxvision/rxvision/cmd/internal/addoncmd"
	"github.com/rxvision/rxvision/cmd/internal/infercmd"
	"github.com/rxvision/rxvision/cmd/internal/jobcmd"
	"github.com/rxvision/rxvision/cmd/internal/modelcmd"
	"github.com/rxvision/rxvision/cmd/internal/recoverycmd"
	"github.com/rxvision/rxvision/cmd/internal/runcmd"
	"github.com/rxvision/rxvision/cmd/internal/settings"
	"github.com/rxvision/rxvision/cmd/internal/teamcmd"
	"github.com/rxvision/rxvision/cmd/internal/tlscmd"
	_ "github.com/rxvision/rxvision/internal/blob/azurestore" // registers azblob://
	_ "github.com/rxvision/rxvision/internal/blob/gcsstore"   // registers gs://
	_ "github.com/rxvision/rxvision/internal/blob/s3store"    // registers s3://
	"github.com/rxvision/rxvision/internal/interpolate"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/server/jobspec/evaluator"
	"github.com/rxvision/rxvision/server/runs/tfevents"
)

// runAsChild returns only if this process is not a helper that another one has started.
func runAsChild() {
	proc.Main()        // never returns if this process is a task supervisor
	guest.Main()       // never returns if this process serves a user inside a run
	download.Main()    // never returns if this process downloads an artifact
	tfevents.Main()    // never returns if this process parses event files
	evaluator.Main()   // never returns if this process is a job file evaluator
	interpolate.Main() // never returns if this process evaluates the expressions of a task
	render.Main()      // never returns if this process is a template renderer

	unprivileged.Main(download.OpenBucket) // never returns if this process is an agent's helper
}

func addCommands(root *cobra.Command) {
	addGroup(root, "Get started", newDev(), newServe(), newLogin(), newLogout())
	addGroup(root, "Work with jobs and models",
		runcmd.New(), jobcmd.NewQueue(), jobcmd.New(), jobcmd.NewCheckpoint(), modelcmd.New(), newFeature(),
		infercmd.New(), runcmd.NewBatch(), jobcmd.NewLogs(), infercmd.NewBench())
	addGroup(root, "Work in a team", teamcmd.NewTeam(), teamcmd.NewUser(), teamcmd.NewKey(), teamcmd.NewSecret())
	addGroup(root, "Run a cluster",
		newServer(), newAgent(), newGateway(), newWorker(), newFirstBoot(), newRuntime(), newDoctor(),
		addoncmd.NewMLflow(), addoncmd.NewMonitoring())
	addGroup(root, "Administer a cluster",
		newNode(), newCost(), recoverycmd.NewSnapshot(), recoverycmd.New(), tlscmd.New(), tlscmd.NewKeyring(), newImport())
	root.AddCommand(newVersion(), newModelProxy())
}

func loadSettings(cmd *cobra.Command) error { return settings.Load(cmd) }
