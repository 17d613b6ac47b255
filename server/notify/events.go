package notify

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/server/history"
)

// A model is down if it has had no ready replica for this long.
const (
	downAfter         = 10 * time.Second
	downAfterStarting = 10 * time.Minute // if it has not been seen ready since it was deployed or woken
)

// An eventKey identifies an event. Events with equal keys are sent only once.
type eventKey struct {
	kind, name string
	created    uint64 // log index, which tells apart jobs of the same name
	occasion   int64
}

func keyOf(kind string, j *cluster.Job, occasion int64) eventKey {
	return eventKey{kind, j.ID, j.CreateIndex, occasion}
}

type event struct {
	key  eventKey
	at   cluster.Time
	text string // may be empty if the event has been sent
}

type team struct {
	name   string
	sent   map[eventKey]bool    // of the events that the state still shows
	downAt map[string]time.Time // by job: when it counts as down, unless a replica is ready before
}

// events returns everything that the state shows and the team should hear of.
func (t *team) events(snap *state.Snapshot, now time.Time) []event {
	events, inMoves := rollbacks(snap, t.name)
	downAt := map[string]time.Time{}
	for _, j := range snap.Jobs(nil, t.name, "") {
		switch {
		case j.Finite() && j.Status == cluster.JobStatusDead:
			events = append(events, t.end(snap, j)...)
		case j.Finite():
			for _, a := range snap.AllocsOf(j) {
				events = append(append(events, preemption(j, a)...), stopWarnings(j, a)...)
			}
		case j.ServesModel() && !j.Stop:
			events = append(events, failedRollouts(snap, j, inMoves)...)
			events = append(events, t.outage(snap, j, now, downAt)...)
		}
	}
	t.downAt = downAt
	return events
}

// plain keeps a name or a text from becoming markup, a link or a mention of a whole channel.
func plain(text string) string {
	const maxText = 300
	return markup.Replace(cluster.Printable(errtext.ClipTo(text, maxText)))
}

var markup = strings.NewReplacer("&", "&amp;", "<", "&lt;", ">", "&gt;", "`", "'", "](", "] (",
	"@channel", "@ channel", "@all", "@ all", "@here", "@ here")

func isSweep(j *cluster.Job) bool {
	return len(j.TaskGroups) > 1 || (j.TaskGroups[0].Count > 1 && j.TaskGroups[0].Gang == nil)
}

// subject names a run and its owner.
func subject(j *cluster.Job) string {
	return fmt.Sprintf("%s: run `%s`", plain(cmp.Or(j.Submitter, j.Namespace)), plain(j.ID))
}

func (t *team) end(snap *state.Snapshot, j *cluster.Job) []event {
	version := int64(j.Version)
	if j.Stop {
		version-- // stopping adds a version, even to a job that has ended
	}
	key := keyOf("end", j, version)
	if t.sent[key] {
		return []event{{key: key}}
	}
	run := history.Describe(snap, j)
	if run == nil || (j.ForRelease() && run.Result == apitype.ResultSucceeded) {
		return nil
	}

	result := "has " + run.Result
	switch {
	case len(j.TaskGroups) > 1:
		result = "has ended. Items: " + tally(snap, j)
	case run.Result == apitype.ResultStopped:
		result = "was stopped"
	case run.Cause == cluster.CauseLimit:
		result = "was stopped at a limit"
	case run.Reason != "":
		result += ": " + plain(run.Reason)
	case run.Result == apitype.ResultFailed && run.ExitCode != nil:
		result += fmt.Sprintf(" with exit code %d", *run.ExitCode)
	}
	reported := run.Finished
	for _, a := range run.Allocs { // later, if the servers were down
		reported = max(reported, cluster.Time(a.ModifyTime))
	}
	return []event{{key, reported, subject(j) + " " + result + "."}}
}

// tally describes the items of a sweep.
func tally(snap *state.Snapshot, j *cluster.Job) string {
	counts := map[string]int{}
	for _, item := range history.Items(snap, j) {
		counts[item.Status]++
	}
	var parts []string
	for _, status := range slices.Sorted(maps.Keys(counts)) {
		parts = append(parts, fmt.Sprint(counts[status], " ", status))
	}

	preempted := 0
	for _, a := range snap.AllocsOf(j) {
		if a.Cause == cluster.CausePreemption {
			preempted++
		}
	}
	if preempted > 0 {
		parts = append(parts, "after "+errtext.Count(preempted, "preemption"))
	}
	return strings.Join(parts, ", ")
}

// preemption gives all ranks of a gang the same key. A sweep reports its preemptions when it ends.
func preemption(j *cluster.Job, a *cluster.Allocation) []event {
	if a.Cause != cluster.CausePreemption || isSweep(j) {
		return nil
	}
	text := subject(j) + " was preempted. It restarts with its saved files when there is room."
	return []event{{keyOf("preemption", j, int64(a.CreateIndex)), cluster.Time(a.ModifyTime), text}}
}

// stopWarnings gives all items of a sweep one key. The ranks of a gang share one for each attempt and warning.
func stopWarnings(j *cluster.Job, a *cluster.Allocation) (events []event) {
	g := j.Group(a.TaskGroup)
	if g == nil || (g.MaxRunDuration == 0 && g.Watchdog == nil) {
		return nil
	}
	for i, e := range history.Events(a, cluster.EventStopWarning) {
		key := keyOf("warning", j, e.Time)
		if isSweep(j) {
			key.occasion = 0
		} else if g.Count > 1 {
			key.created, key.occasion = a.CreateIndex, int64(i)
		}
		text := subject(j) + " is about to be stopped. " + plain(e.DisplayMessage)
		events = append(events, event{key, cluster.Time(e.Time), text})
	}
	return events
}

// outage reports a model that should have a replica and has none. It records the job's next deadline in downAt.
func (t *team) outage(snap *state.Snapshot, j *cluster.Job, now time.Time, downAt map[string]time.Time) []event {
	if !slices.ContainsFunc(j.TaskGroups, func(g *cluster.TaskGroup) bool { return g.Count > 0 }) {
		return nil // it sleeps
	}
	allocs := snap.AllocsOf(j)
	isReady := func(a *cluster.Allocation) bool { return a.ServingReady() && !a.Terminal() }
	if slices.ContainsFunc(allocs, isReady) {
		downAt[j.ID] = now.Add(downAfter)
		return nil
	}

	downAt[j.ID] = cmp.Or(t.downAt[j.ID], now.Add(downAfterStarting))
	if now.Before(downAt[j.ID]) {
		return nil
	}
	text := fmt.Sprintf("Model `%s` is down: no replica is ready. See `rxvision job explain %[1]s`.", plain(j.ID))
	return []event{{keyOf("down", j, 0), cluster.TimeOf(now), text}}
}

type jobVersion struct {
	job     cluster.JobKey
	version uint64
}

// rollbacks reports the aliases of a team's models that have moved back, and returns the rollouts that this covers.
func rollbacks(snap *state.Snapshot, team string) (events []event, covered map[jobVersion]bool) {
	covered = map[jobVersion]bool{}
	for _, m := range snap.Models(nil) {
		if m.Owner() != team {
			continue
		}
		for _, move := range snap.AliasMoves(nil, m.Name) {
			for _, r := range move.Rollouts {
				job := cluster.JobKey{Namespace: r.Namespace, ID: r.JobID}
				covered[jobVersion{job, r.JobVersion}] = move.Status != cluster.MoveFailed
			}
			text := fmt.Sprintf("Model `%s@%s` was rolled back from version %d to %d", m.Name, move.Alias, move.From, move.To)
			switch move.Kind {
			case cluster.MoveAutoRollback:
				text += ", because its release has failed."
			case cluster.MoveRollback:
				text += " by " + plain(cmp.Or(move.By, "request")) + "."
			default:
				continue
			}
			key := eventKey{kind: "rollback", name: m.Name + "@" + move.Alias, created: move.Index}
			events = append(events, event{key, cluster.Time(move.Time), text})
		}
	}
	return events, covered
}

// failedRollouts reports the failed deployments of a model that have moved no alias back, such as those of new
// settings.
func failedRollouts(snap *state.Snapshot, j *cluster.Job, covered map[jobVersion]bool) (events []event) {
	for _, d := range snap.DeploymentsByJob(nil, j.Key()) {
		if d.Status == cluster.DeploymentFailed && !covered[jobVersion{j.Key(), d.JobVersion}] {
			text := fmt.Sprintf("The rollout of model `%s` has failed. %s.", plain(j.ID), plain(d.StatusDescription))
			events = append(events, event{keyOf("rollout", j, int64(d.JobVersion)), cluster.Time(d.ModifyTime), text})
		}
	}
	return events
}
