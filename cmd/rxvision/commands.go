//go:build !laptop

package main

import (
	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/agent/artifact"
	"github.com/rxvision/rxvision/agent/render"
	"github.com/rxvision/rxvision/internal/interpolate"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/server/jobspec/evaluator"
)

// runAsChild returns only if this process is not a helper that another one has started.
func runAsChild() {
	proc.Main()        // never returns if this process is a task supervisor
	artifact.Main()    // never returns if this process downloads an artifact
	evaluator.Main()   // never returns if this process is a job file evaluator
	interpolate.Main() // never returns if this process evaluates the expressions of a task
	render.Main()      // never returns if this process is a template renderer
}

func addCommands(root *cobra.Command) {
	addGroup(root, "Get started", newDev(), newServe(), newLogin(), newLogout())
	addGroup(root, "Work with jobs and models",
		newRun(), newJob(), newCheckpoint(), newModel(), newFeature(), newInfer(), newBatch(), newLogs(), newBench())
	addGroup(root, "Run a cluster",
		newServer(), newAgent(), newGateway(), newWorker(), newFirstBoot(), newRuntime(), newDoctor())
	addGroup(root, "Administer a cluster",
		newNode(), newCost(), newSnapshot(), newRecovery(), newTLS(), newKeyring(), newImport())
	root.AddCommand(newVersion(), newModelProxy())
}
