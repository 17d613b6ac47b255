package planner

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/server/jobspec"
)

// needsBridge reports whether the namespace refuses groups on the node's network, as a closed one does.
func needsBridge(n *cluster.Namespace) bool {
	if !n.HasNetworkSettings() {
		return false
	}
	// An empty group uses the node's network, and has no other setting that could be refused.
	return len(n.GroupProblems(&cluster.Job{}, &cluster.TaskGroup{})) > len(n.JobProblems(&cluster.Job{}))
}

// commandDrivers returns the drivers that can run a command outside a container.
func (s *scope) commandDrivers() []string {
	if s.planner.SingleUser {
		return []string{jobspec.DriverExec, jobspec.DriverRawExec}
	}
	return []string{jobspec.DriverExec}
}

// chooseDriver returns the first driver that the namespace allows, and with which the job would fit if the nodes were
// empty. If the job fits with none, it returns the driver that most nodes have, and the reasons.
func (s *scope) chooseDriver(
	ctx context.Context, job *cluster.Job, drivers []string,
) (chosen string, _ *apitype.UnfitError, refusal error) {
	var best *cluster.Explanation
	for _, driver := range drivers {
		trial := firstGroup(job)
		task := trial.TaskGroups[0].Tasks[0]
		task.Driver = driver
		if err := s.snap.Admits(trial); err != nil {
			refusal = cmp.Or(refusal, err)
			continue
		}

		if !job.Finite() {
			task.Model = nil // a deployment's model or alias may not exist yet
		}
		x, err := s.planner.Scheduler.WhatIf(ctx, s.snap, trial)
		if err != nil {
			return "", nil, err
		}
		if fits := len(x.Groups) == 0 || x.Groups[0].Start == nil || !x.Groups[0].Start.Never; fits {
			return driver, nil, nil
		}
		if best == nil || lackDriver(x) < lackDriver(best) {
			chosen, best = driver, x
		}
	}
	if best == nil {
		return "", nil, refusal
	}
	text := unfitText(best.Groups[0], job.NodePool)
	if len(job.TaskGroups[0].Volumes) > 0 {
		text += ". If a volume is missing or read-only, change --mount, or " + grantAdvice
	}
	return chosen, &apitype.UnfitError{Text: text, Explanation: best}, nil
}

// firstGroup returns a new job that needs the same nodes as one group of a generated job, and waits for nothing else.
func firstGroup(job *cluster.Job) *cluster.Job {
	shallow := *job
	shallow.ID = randomName(job.ID)
	shallow.After = nil
	shallow.TaskGroups = job.TaskGroups[:1]

	trial := cluster.Clone(&shallow)
	if g := trial.TaskGroups[0]; g.Gang == nil {
		g.Count = 1
	}
	return trial
}

// lackDriver returns the number of nodes that lack the driver of a job's only group.
func lackDriver(x *cluster.Explanation) (nodes int) {
	for _, f := range x.Groups[0].Filters {
		if f.Code == cluster.FilterMissingDrivers {
			nodes += f.Nodes
		}
	}
	return nodes
}

func unfitText(g *cluster.GroupStatus, pool string) string {
	var reasons []string
	for _, f := range g.Filters {
		reasons = append(reasons, f.Reason)
	}
	for _, short := range g.Shortages {
		reasons = append(reasons, fmt.Sprintf("it needs %d %s of %s", short.Asked, short.Unit, short.What))
	}
	why := cmp.Or(strings.Join(reasons, "; "), fmt.Sprintf("--node-pool %s has too few nodes that are ready", pool))

	flags := resourceFlags
	if g.Desired > 1 {
		flags = "--nodes, " + flags
	}
	return fmt.Sprintf("the job cannot start on any existing node (%s): change %s, or add --queue to wait for new nodes",
		why, flags)
}
