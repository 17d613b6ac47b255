package console

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/server/people"
)

const (
	maxNotes = 12 // entries in each list of the overview
	// failureNews is how long after its submission a job that has failed for good needs attention.
	failureNews = 24 * time.Hour
)

// Link names a page.
type Link struct {
	Kind      string // job, allocation, node, model, tenant, or the name of a page that lists them
	Namespace string
	ID        string
	Name      string
}

func nodeLink(n *cluster.Node) Link { return Link{Kind: "node", ID: n.ID, Name: n.Name} }

func jobLink(namespace, id string) Link {
	return Link{Kind: "job", Namespace: namespace, ID: id, Name: id}
}

// Note is a problem, a change or a search result.
type Note struct {
	Link
	Text   string
	Time   cluster.Time // 0 if unknown
	Severe bool
}

func newest(notes []Note) []Note {
	slices.SortStableFunc(notes, func(a, b Note) int { return cmp.Compare(b.Time, a.Time) })
	return head(notes, maxNotes)
}

// Queue is the work that waits in a namespace.
type Queue struct {
	Namespace    string
	Jobs, Allocs int
	Oldest       cluster.Time // submission of the job that has waited longest
}

// Overview is the first page.
type Overview struct {
	Problems      []Note // the most urgent first
	TotalProblems int
	Jobs          map[string]int // by state
	Nodes         map[string]int // by state; nil without node:read
	Models        int
	Serving       []ModelRow // some of the models that have a replica, and that the caller may call
	Queues        []Queue    // the longest first
	Changes       []Note     // newest first
}

// add counts a job. Jobs must be added from the most recently submitted to the oldest.
func (n *namespaceJobs) add(j *JobRow) {
	n.states[j.State]++
	note := Note{Link: jobLink(j.Namespace, j.ID), Time: j.Submitted}
	if len(n.changes) < maxNotes {
		note.Text = fmt.Sprintf("Job version %d submitted", j.Version)
		if j.State == jobStopped {
			note.Text = "Job stopped"
		}
		n.changes = append(n.changes, note)
	}

	switch {
	case j.State == jobWaiting:
		n.queue.Jobs++
		n.queue.Allocs += j.Queued
		n.queue.Oldest = j.Submitted
		note.Text = errtext.Count(j.Queued, "allocation") + " cannot be placed"
	case j.State == jobFailing:
		note.Text = fmt.Sprintf("Allocations have failed; %d of %d are running", j.Running, j.Desired)
		note.Severe = true
	case j.State == jobFailed && time.Since(j.Submitted.Std()) < failureNews:
		note.Text = "The job has failed"
		note.Severe = true
	default:
		return
	}
	n.problems = append(n.problems, note)
}

func rolloutProblems(d *cluster.Deployment) []Note {
	if d.Status != cluster.DeploymentPaused && !d.AwaitsPromotion() {
		return nil
	}
	return []Note{{Link: jobLink(d.Namespace, d.JobID), Text: d.StatusDescription, Time: cluster.Time(d.ModifyTime)}}
}

func nodeProblems(n *cluster.Node) (notes []Note) {
	if n.Silent() {
		since := cluster.TimeOf(time.Unix(n.StatusUpdatedAt, 0))
		return []Note{{Link: nodeLink(n), Text: "The node is " + n.Status, Time: since, Severe: true}}
	}
	eachGPU(n, func(_ string, d *cluster.NodeDevice) {
		if !d.Healthy && !cordoned(n, d) {
			text := fmt.Sprintf("%.12s is unhealthy: %s", d.ID, d.HealthDescription)
			notes = append(notes, Note{Link: nodeLink(n), Text: text, Time: d.UnhealthySince, Severe: true})
		}
	})
	return notes
}

// regionProblems returns the conditions that stop scheduling everywhere.
func regionProblems(snap *state.Snapshot) (notes []Note) {
	if h := snap.FleetHold(nil); h != nil {
		text := fmt.Sprintf("Replacements are on hold, because %d of %d nodes went silent together", h.Nodes, h.Of)
		notes = append(notes, Note{Link: Link{Kind: "nodes", Name: "Nodes"}, Text: text, Time: h.Since, Severe: true})
	}
	if c := snap.SchedulerConfig(nil); c != nil && c.PauseEvalBroker {
		notes = append(notes, Note{Link: Link{Kind: "jobs", Name: "Jobs"}, Text: "Scheduling is paused", Severe: true})
	}
	return notes
}

// teamProblems returns the teams whose settings need an operator.
func teamProblems(snap *state.Snapshot) (notes []Note) {
	teams := people.Teams(snap)
	if len(teams) > 0 && !snap.FairShare() {
		text := "Training can still displace models: run `rxvision queue --adopt-policy`"
		notes = append(notes, Note{Link: Link{Kind: "queue", Name: "Queue"}, Text: text})
	}
	for _, team := range teams {
		for _, warning := range team.Warnings {
			link := Link{Kind: "tenant", ID: team.Name, Name: team.Name}
			notes = append(notes, Note{Link: link, Text: "The " + warning, Severe: true})
		}
	}
	return notes
}

// Overview returns the first page. The backup's problems are shown only to a caller with operator:read.
func (v *Views) Overview(ctx context.Context, caller *acl.ACL, backupProblems []string) (*Overview, error) {
	out := &Overview{Jobs: map[string]int{}}
	var first []Note // problems of the whole region
	if caller.Allow(acl.OperatorRead, "", "") {
		first = regionProblems(v.jobs.snapshot())
		for _, text := range backupProblems {
			first = append(first, Note{Link: Link{Kind: "recovery", Name: "Recovery"}, Text: text, Severe: true})
		}
	}
	if caller.IsManagement() {
		out.Problems = teamProblems(v.jobs.snapshot())
	}

	jobs, err := v.jobs.get(ctx, v.seen)
	if err != nil {
		return nil, err
	}
	out.addJobs(caller, jobs)
	if caller.Allow(acl.NodeRead, "", "") {
		nodes, err := v.nodes.get(ctx, v.seen)
		if err != nil {
			return nil, err
		}
		out.Nodes = paginate(nodes.rows, Filter{}, func(*NodeRow) bool { return true }).States
		out.Problems = append(out.Problems, nodes.problems...)
		out.Changes = append(out.Changes, nodes.changes...)
	}
	models, err := v.models.get(ctx, v.seen)
	if err != nil {
		return nil, err
	}
	out.addModels(caller, models)

	slices.SortStableFunc(out.Problems, func(a, b Note) int {
		return cmp.Or(rank(!a.Severe)-rank(!b.Severe), cmp.Compare(b.Time, a.Time))
	})
	out.TotalProblems = len(first) + len(out.Problems)
	out.Problems = head(append(first, head(out.Problems, maxNotes)...), maxNotes)
	out.Changes = newest(out.Changes)
	return out, nil
}

func (o *Overview) addJobs(caller *acl.ACL, jobs *jobIndex) {
	for _, name := range slices.Sorted(maps.Keys(jobs.namespaces)) {
		n := jobs.namespaces[name]
		if !caller.Allow(acl.ListJobs, name, "") {
			continue
		}
		for status, count := range n.states {
			o.Jobs[status] += count
		}
		if n.queue.Jobs > 0 {
			o.Queues = append(o.Queues, n.queue)
		}
		o.Problems = append(o.Problems, n.problems...)
		o.Changes = append(o.Changes, n.changes...)
		if caller.Allow(acl.ReadJob, name, "") {
			o.Problems = append(o.Problems, n.rollouts...)
		}
	}
	slices.SortStableFunc(o.Queues, func(a, b Queue) int { return b.Allocs - a.Allocs })
	o.Queues = head(o.Queues, maxNotes)
}

func (o *Overview) addModels(caller *acl.ACL, models []*ModelRow) {
	for _, m := range models {
		if !caller.Allow(acl.ModelRead, "", m.Name) {
			continue
		}
		o.Models++
		if m.Ready > 0 && len(o.Serving) < maxNotes && caller.Allow(acl.ModelInfer, "", m.Name) {
			o.Serving = append(o.Serving, *m)
		}
		link := Link{Kind: "model", ID: m.Name, Name: m.Title}
		pushed := fmt.Sprintf("Model version %d pushed", m.Latest)
		o.Changes = append(o.Changes, Note{Link: link, Text: pushed, Time: m.pushed})
		if m.move == nil {
			continue
		}
		note := Note{Link: link, Time: cluster.Time(m.move.Time)}
		note.Text = fmt.Sprintf("Alias %s moved to version %d (%s)", m.move.Alias, m.move.To, m.move.Kind)
		if m.move.Kind == cluster.MoveRemove {
			note.Text = fmt.Sprintf("Alias %s removed", m.move.Alias)
		}
		o.Changes = append(o.Changes, note)
		failed := m.move.Status == cluster.MoveFailed || m.move.Kind == cluster.MoveAutoRollback
		if failed && time.Since(note.Time.Std()) < failureNews {
			note.Text = fmt.Sprintf("The last rollout of alias %s has failed", m.move.Alias)
			note.Severe = true
			o.Problems = append(o.Problems, note)
		}
	}
}

const (
	maxFound    = 6 // search results of each kind
	minIDPrefix = 4 // characters that a search for an allocation needs
)

// Search returns the models, jobs, nodes, tenants and allocations that match text and that the caller may see.
func (v *Views) Search(ctx context.Context, caller *acl.ACL, text string) (found []Note, err error) {
	f := Filter{Text: text, Limit: maxFound}
	models, err := v.Models(ctx, caller, f)
	if err != nil {
		return nil, err
	}
	for _, m := range models.Rows {
		found = append(found, Note{Link: Link{Kind: "model", ID: m.Name, Name: m.Title}, Text: m.State})
	}
	jobs, err := v.Jobs(ctx, caller, f)
	if err != nil {
		return nil, err
	}
	for _, j := range jobs.Rows {
		found = append(found, Note{Link: jobLink(j.Namespace, j.ID), Text: j.State})
	}
	if caller.Allow(acl.NodeRead, "", "") {
		nodes, err := v.Nodes(ctx, f)
		if err != nil {
			return nil, err
		}
		for _, n := range nodes.Rows {
			found = append(found, Note{Link: Link{Kind: "node", ID: n.ID, Name: n.Name}, Text: n.State})
		}
	}

	snap := v.jobs.snapshot()
	for _, n := range tenantNamespaces(snap, caller, f).Rows {
		found = append(found, Note{Link: Link{Kind: "tenant", ID: n.Name, Name: n.Name}})
	}
	if prefix := strings.ToLower(strings.TrimSpace(text)); len(prefix) >= minIDPrefix {
		allocs := slices.DeleteFunc(snap.Allocs(nil, prefix), func(a *cluster.Allocation) bool {
			return !caller.Allow(acl.ReadJob, a.Namespace, "")
		})
		for _, a := range head(allocs, maxFound) {
			link := Link{Kind: "allocation", Namespace: a.Namespace, ID: a.ID, Name: a.Name}
			found = append(found, Note{Link: link, Text: a.ClientStatus})
		}
	}
	return found, nil
}
