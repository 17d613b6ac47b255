// Package explain prints why a job waits, and why its tasks fail.
package explain

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/scheduler/place"
)

// Write prints the status of a job or, with whatIf, what would happen if it were submitted.
func Write(w io.Writer, x *cluster.Explanation, whatIf bool) error {
	return newExplainer(w, x, whatIf).write()
}

// explainer formats a cluster.Explanation as text.
type explainer struct {
	w      io.Writer
	x      *cluster.Explanation
	whatIf bool
	color  bool
	err    error
}

func newExplainer(w io.Writer, x *cluster.Explanation, whatIf bool) *explainer {
	return &explainer{w: w, x: x, whatIf: whatIf, color: cli.IsTerminal(w)}
}

// lineWidth is the maximum length of an output line, in characters.
const lineWidth = 80

const (
	green  = "\x1b[32m"
	yellow = "\x1b[33m"
	red    = "\x1b[31m"
)

// item writes wrapped text next to a heading. The color applies to the heading.
func (t *explainer) item(color, head, format string, args ...any) {
	indent := strings.Repeat(" ", 11)
	text := fmt.Sprintf(format, args...)
	var lines []string
	line := ""
	for _, word := range strings.Fields(text) {
		if line != "" && len([]rune(line))+1+len([]rune(word)) > lineWidth-len(indent) {
			lines = append(lines, line)
			line = ""
		}
		if line != "" {
			line += " "
		}
		line += cli.Escape(word)
	}
	label := fmt.Sprintf("%-11s", head)
	if t.color && color != "" {
		label = color + label + "\x1b[0m"
	}
	t.print("%s%s\n", label, strings.Join(append(lines, line), "\n"+indent))
}

func (t *explainer) print(format string, args ...any) {
	if _, err := fmt.Fprintf(t.w, format, args...); err != nil && t.err == nil {
		t.err = err
	}
}

func (t *explainer) table(heading string, rows [][]string) {
	if len(rows) == 0 || t.err != nil {
		return
	}
	t.print("\n")
	t.err = cmp.Or(t.err, show.Table(t.w, heading, rows))
}

func (t *explainer) write() error {
	x := t.x
	t.item("", "Job:", "%s, %s, priority %d%s", cluster.Printable(x.JobID), x.Type, x.Priority, t.statusSuffix())
	if x.Spawns != "" {
		t.item("", "", "The job is %s: only its children run.", x.Spawns)
		if !t.whatIf {
			return t.err
		}
	}
	for _, g := range x.Groups {
		t.group(g)
	}
	if len(x.Groups) == 0 && x.Stop {
		t.item("", "Stopped:", "no allocations are running.")
	}
	t.queue()
	for _, w := range x.Waits {
		t.wait(w)
	}
	t.quota()
	for _, g := range x.Groups {
		t.start(g)
		t.preemption(g)
	}
	t.tables()
	return t.err
}

func (t *explainer) statusSuffix() string {
	switch x := t.x; {
	case t.whatIf && x.Status == "":
		return " (new job)"
	case t.whatIf:
		return fmt.Sprintf(" (currently %s; this would be version %d)", x.Status, x.Version)
	case x.Stop:
		return ", stopped"
	default:
		return ", " + x.Status
	}
}

// groupPrefix returns "group NAME: " if name is set and the job has more than one group.
func (t *explainer) groupPrefix(name string) string {
	if name != "" && len(t.x.Groups) > 1 {
		return "group " + name + ": "
	}
	return ""
}

// groupSuffix returns " of group NAME" if the job has more than one group.
func (t *explainer) groupSuffix(g *cluster.GroupStatus) string {
	if len(t.x.Groups) > 1 {
		return " of group " + g.Name
	}
	return ""
}

func (t *explainer) group(g *cluster.GroupStatus) {
	if n := g.Running + g.Starting; n > 0 {
		state := ""
		if g.Starting > 0 {
			state = fmt.Sprintf(" (%d starting)", g.Starting)
		}
		t.item(green, "Running:", "%d of %d allocations%s%s %s.", n, g.Desired, t.groupSuffix(g), state, runningOn(g))
	}
	for _, c := range []struct {
		n    int
		what string
	}{{g.Done, "done"}, {g.Ending, "stopping"}, {g.Unknown, "on disconnected nodes"}, {g.Failed, "failed"}} {
		if c.n > 0 {
			t.item("", "", "%s%s %s.", errtext.Count(c.n, "allocation"), t.groupSuffix(g), c.what)
		}
	}
	claims := 0
	for _, s := range g.Places {
		if s.Claim {
			claims++
		}
	}
	placed := len(g.Places) + g.MorePlaces - claims
	if placed > 0 {
		verb := "would be"
		if !t.whatIf {
			verb = are(placed) + " about to be"
		}
		t.item(green, "Placing:", "%s%s %s placed.", errtext.Count(placed, "allocation"), t.groupSuffix(g), verb)
	}
	if claims > 0 {
		t.item(yellow, "Placing:", "%s%s once others have stopped.", errtext.Count(claims, "allocation"), t.groupSuffix(g))
	}
	if rest := g.Queued - claims; rest > 0 || g.Desired == 0 && g.Failure != nil {
		if rest > 0 {
			t.item(yellow, "Waiting:", "%d of %d allocations%s %s.", rest, g.Desired, t.groupSuffix(g), waitReason(g))
		} else {
			// A system job queues one allocation per eligible node. Nothing is queued, so no node is eligible.
			t.item(yellow, "Waiting:", "group %s has no eligible node.", g.Name)
		}
		if c := g.Nodes; c != nil && (g.Failure != nil || c.Total == 0) {
			t.item("", "Nodes:", "%s.", nodes(g, c))
			for _, f := range g.Filters {
				t.item("", "", "%s: %s%s", errtext.Count(f.Nodes, "node"), f.Reason, examplesText(f.Examples))
			}
		}
		if n := len(g.Unfit) + g.MoreUnfit; n > 0 {
			why := ""
			if len(g.Unfit) > 0 {
				u := g.Unfit[0]
				why = fmt.Sprintf(", such as %s on %s: %s", u.DeviceID, u.NodeName, strings.Trim(u.Order+" "+u.Why, " "))
			}
			t.item("", "", "%s that the job could use %s out of service%s.", errtext.Count(n, "device"), are(n), why)
		}
	}
}

func runningOn(g *cluster.GroupStatus) string {
	var on []string
	for _, n := range g.Runs {
		name := cmp.Or(n.NodeName, show.ShortID(n.NodeID))
		if n.Allocs > 1 {
			name += fmt.Sprintf(" (%d)", n.Allocs)
		}
		on = append(on, name)
	}
	if g.MoreRuns > 0 {
		on = append(on, errtext.Count(g.MoreRuns, "more node"))
	}
	since := cluster.Time(0)
	for _, n := range g.Runs {
		if since == 0 || n.Since < since {
			since = n.Since
		}
	}
	return fmt.Sprintf("on %s, since %s", strings.Join(on, ", "), clock(since))
}

// waitReason briefly describes why a group's allocations are queued.
func waitReason(g *cluster.GroupStatus) string {
	switch {
	case g.Failure == nil:
		return "are queued"
	case len(g.Failure.QuotaExhausted) > 0:
		return "exceed the quota"
	case len(g.Shortages) == 0:
		return "have no eligible node"
	}
	var what []string
	for _, s := range g.Shortages {
		switch s.Unit {
		case "":
			what = append(what, s.What)
		case "devices":
			what = append(what, fmt.Sprintf("%d %s", s.Asked, s.What))
		case "milli":
			what = append(what, fmt.Sprintf("%d thousandths of a %s", s.Asked, s.What))
		default:
			what = append(what, fmt.Sprintf("%d %s of %s", s.Asked, s.Unit, s.What))
		}
	}
	gang := ""
	if g.Gang {
		gang = ", and must be placed together"
	}
	return "need " + strings.Join(what, ", ") + gang
}

func nodes(g *cluster.GroupStatus, c *cluster.NodeCounts) string {
	var out []string
	add := func(n int, what string) {
		if n > 0 {
			out = append(out, fmt.Sprintf("%d %s", n, what))
		}
	}
	add(c.Full, "full")
	add(c.Free, "with capacity for one more")
	add(c.Filtered, "filtered out")
	for _, why := range slices.Sorted(maps.Keys(c.NotReady)) {
		add(c.NotReady[why], why)
	}
	add(c.OtherPool, "in other pools")
	add(c.OtherCenter, "in other datacenters")
	if len(out) == 0 {
		return "none"
	}
	return fmt.Sprintf("%d in total: %s", c.Total, strings.Join(out, ", "))
}

func examplesText(names []string) string {
	if len(names) == 0 {
		return ""
	}
	return " (" + strings.Join(names, ", ") + ")"
}

func (t *explainer) queue() {
	q := t.x.Queue
	if q == nil {
		return
	}
	switch {
	case q.Paused:
		t.item(red, "Queue:", "scheduling is paused: nomad operator scheduler set-config -pause-eval-broker=false")
	case q.WaitUntil > 0:
		t.item(yellow, "Queue:", "the next attempt is at %s.", clock(q.WaitUntil))
		return
	case q.Planning:
		t.item(yellow, "Queue:", "the job is being scheduled now.")
	}
	state := "not attempted yet"
	if q.Blocked {
		state = "blocked until capacity frees up"
	}
	if q.Of > 0 {
		t.item(yellow, "Queue:", "position %d of %d; %d of %d at its priority, %d of %d in its namespace; %s.",
			q.Position, q.Of, q.InPriority, q.OfPriority, q.InNamespace, q.OfNamespace, state)
	}
}

func (t *explainer) wait(w *cluster.Wait) {
	group := t.groupPrefix(w.Group)
	switch w.Kind {
	case cluster.WaitPaused:
		if t.x.Queue == nil {
			t.item(red, "Paused:", "scheduling is paused: nomad operator scheduler set-config -pause-eval-broker=false")
		}
	case cluster.WaitHold:
		t.item(red, "Held:", "replacements are on hold: %s", w.Why)
	case cluster.WaitQuota: // printed by t.quota
	case cluster.WaitEnds:
		t.item(yellow, "Waiting:", "for the previous allocations to stop.")
	case cluster.WaitDelay:
		t.item(yellow, "Waiting:", "%suntil %s: %s.", group, clock(w.Until), strings.TrimPrefix(w.Why, "created for "))
	case cluster.WaitClaims:
		var names []string
		for _, v := range w.Awaits {
			names = append(names, victimName(v))
		}
		if w.More > 0 {
			names = append(names, errtext.Count(w.More, "more allocation"))
		}
		t.item(yellow, "Waiting:", "%sfor %s to stop.", group, strings.Join(names, ", "))
	case cluster.WaitPromote:
		t.item(yellow, "Waiting:", "%sfor the canaries to be promoted: nomad deployment promote %s",
			group, show.ShortID(w.ID))
	case cluster.WaitHealth:
		t.item(yellow, "Waiting:", "%sfor deployment %s to become healthy: %s", group, show.ShortID(w.ID), w.Why)
	case cluster.WaitUnreachable:
		t.item(red, "No route:", "%s%s.", group, w.Why)
	case cluster.WaitHalted:
		t.item(red, "Halted:", "deployment %s is %s", show.ShortID(w.ID), w.Why)
	default:
		t.item(yellow, "Waiting:", "%s%s.", group, strings.TrimPrefix(w.Why, "waiting "))
	}
}

func (t *explainer) quota() {
	q := t.x.Quota
	if q == nil || len(q.Exceeded) == 0 {
		return
	}
	t.item(yellow, "Quota:", "%s: %s.", q.Quota, strings.Join(q.Exceeded, ", "))
}

func (t *explainer) start(g *cluster.GroupStatus) {
	s := g.Start
	if s == nil || g.Failure != nil && len(g.Failure.QuotaExhausted) > 0 {
		return
	}
	var names []string
	for _, h := range s.Because {
		names = append(names, t.holderName(h))
	}
	if len(names) > 4 {
		names = append(names[:3], fmt.Sprintf("%d more", len(names)-3))
	}
	list := strings.Join(names, ", ")
	group := t.groupPrefix(g.Name)
	switch {
	case s.Now:
		t.item(green, "Start:", "%snow.", group)
	case s.Never:
		t.item(red, "Start:", "%snever; it would not fit on the existing nodes even if they were empty.", group)
	case s.At > 0 && list == "":
		t.item(yellow, "Start:", "%sby %s, once the allocations it is waiting for have stopped.", group, clock(s.At))
	case s.At > 0:
		t.item(yellow, "Start:", "%sonly after %s, which must finish by %s.", group, list, clock(s.At))
	case list != "":
		t.item(yellow, "Start:", "%sunknown; the resources it needs are held by %s, with no declared run time.",
			group, list)
	default:
		t.item(yellow, "Start:", "%sunknown.", group)
	}
}

func (t *explainer) holderName(h *cluster.Holder) string {
	switch {
	case h.Hidden:
		return errtext.Count(max(h.Jobs, 1), "job") + " in other namespaces"
	case h.Own:
		return "this job"
	case h.Namespace != t.x.Namespace:
		return cluster.Printable(h.JobID) + "@" + h.Namespace
	}
	return cluster.Printable(h.JobID)
}

func victimName(v *cluster.Victim) string {
	if v.Hidden {
		return "an allocation in another namespace"
	}
	return cluster.Printable(v.Name)
}

// preemption prints which preemptions would make the group fit, and what prevents them.
func (t *explainer) preemption(g *cluster.GroupStatus) {
	p := g.Preempt
	if p == nil || !p.Helps {
		return
	}
	jobs := map[string]bool{}
	n := 0
	for _, v := range p.Victims {
		n++
		if v.Hidden {
			jobs["others"] = true
		} else {
			jobs[v.JobID] = true
		}
	}
	var obstacles []string
	for _, o := range p.Obstacles {
		obstacles = append(obstacles, obstacleText(o, t.x.Priority))
	}
	t.item("", "Preempt:", "evicting %s of %s would free enough capacity. Prevented by: %s.",
		errtext.Count(n, "allocation"), strings.Join(slices.Sorted(maps.Keys(jobs)), ", "), strings.Join(obstacles, "; "))
}

func obstacleText(o *cluster.Obstacle, priority int) string {
	switch o.Kind {
	case cluster.ObstaclePriority:
		if priority <= place.PriorityGap {
			return fmt.Sprintf("priority %d is too low to preempt any job", priority)
		}
		return fmt.Sprintf("%s with a priority above %d", errtext.Count(o.Allocs, "allocation"), priority-place.PriorityGap)
	case cluster.ObstacleNever:
		return errtext.Count(o.Allocs, "allocation") + ` with rx_preemptible = "false"`
	case cluster.ObstacleMinRuntime:
		return fmt.Sprintf("%s protected by rx_min_runtime until %s", errtext.Count(o.Allocs, "allocation"), clock(o.Until))
	case cluster.ObstacleSystem:
		return errtext.Count(o.Allocs, "system job allocation")
	case cluster.ObstacleSwitch:
		return fmt.Sprintf("preemption is off for %s jobs (nomad operator scheduler set-config -preempt-%s-scheduler=true)",
			o.What, o.What)
	case cluster.ObstacleAllAtOnce:
		return "jobs with all_at_once cannot preempt"
	case cluster.ObstacleEnding:
		return errtext.Count(o.Allocs, "allocation") + " already stopping"
	}
	return o.Kind
}

func (t *explainer) tables() {
	for _, g := range t.x.Groups {
		t.placements(g)
		var rows [][]string
		for _, s := range g.Shortages {
			if s.Unit != "" {
				rows = append(rows, []string{
					show.Truncate(s.What, 30), s.Unit, amount(s.Asked), strconv.Itoa(s.Nodes), amount(s.Most),
					amount(s.Free), amount(s.Total),
				})
			}
		}
		t.table("RESOURCE|UNIT|NEEDS|NODES|MAX PER NODE|FREE|TOTAL", rows)
		rows = nil
		for _, h := range g.Holders {
			rows = append(rows, t.holder(h))
		}
		if o := g.Others; o != nil {
			row := t.holder(o)
			row[0] = errtext.Count(o.Jobs, "more job")
			rows = append(rows, row)
		}
		t.table("HELD BY|PRIO|ALLOCS|HOLDS|SINCE|ENDS|PROTECTED", rows)
	}
	t.victims()
	t.quotaTable()
}

func (t *explainer) placements(g *cluster.GroupStatus) {
	var rows [][]string
	for _, s := range g.Places {
		var devices []string
		for _, d := range s.Devices {
			devices = append(devices, fmt.Sprintf("%d %s", d.Ordinal, show.Truncate(d.ID, 20)))
			if d.Milli > 0 || d.MiB > 0 {
				devices = append(devices, fmt.Sprintf("  %d/1000, %d MiB", d.Milli, d.MiB))
			}
		}
		when := "now"
		score := "-"
		if s.Claim {
			when = fmt.Sprintf("after %d", s.Awaits)
		}
		if len(s.Scores) > 0 {
			score = fmt.Sprintf("%.3f", float64(s.Scores[0].Norm)/1000)
		}
		first := "-"
		if len(devices) > 0 {
			first = devices[0]
		}
		rows = append(rows, []string{
			show.Truncate(s.Name, 20), show.Truncate(cmp.Or(s.NodeName, show.ShortID(s.NodeID)), 12), when, score, first,
		})
		for _, d := range devices[min(1, len(devices)):] {
			rows = append(rows, []string{"", "", "", "", d})
		}
	}
	if g.MorePlaces > 0 {
		rows = append(rows, []string{fmt.Sprintf("%d more", g.MorePlaces), "", "", "", ""})
	}
	t.table("ALLOCATION|NODE|WHEN|SCORE|DEVICES", rows)
}

// holder returns the table row for a job that holds scarce resources. The row shows only one resource, preferably
// devices.
func (t *explainer) holder(h *cluster.Holder) []string {
	holds := "-"
	switch {
	case h.Milli > 0:
		holds = devicesText(h.Milli)
	case h.CPU > 0:
		holds = amount(h.CPU) + " MHz"
	case h.MemoryMB > 0:
		holds = amount(h.MemoryMB) + " MiB"
	case h.DiskMB > 0:
		holds = amount(h.DiskMB) + " MiB"
	case h.Ports > 0:
		holds = errtext.Count(h.Ports, "port")
	}
	name := t.holderName(h)
	if h.Hidden {
		name = errtext.Count(max(h.Jobs, 1), "other")
	}
	protection := fmt.Sprintf("%d of %d", h.Allocs-h.Preemptible, h.Allocs)
	switch {
	case h.Claim:
		protection = "claim"
	case h.Reserved:
		protection = "reserved"
	case h.Preemptible == h.Allocs:
		protection = "none"
	case h.Preemptible == 0 && len(h.Obstacles) == 1:
		protection = protectionText(h.Obstacles[0].Kind)
	}
	return []string{
		show.Truncate(name, 16), strconv.Itoa(h.Priority), strconv.Itoa(h.Allocs), holds, clock(h.Since),
		clock(h.Until), protection,
	}
}

func protectionText(kind string) string {
	switch kind {
	case cluster.ObstacleNever:
		return "never"
	case cluster.ObstacleMinRuntime:
		return "runtime"
	}
	return kind
}

func (t *explainer) victims() {
	var rows [][]string
	for _, v := range t.x.Preempts {
		from := "its start"
		if v.Checkpoint != nil {
			from = fmt.Sprintf("step %d", v.Checkpoint.Step)
		}
		rows = append(rows, []string{
			show.Truncate(victimName(v), 20), strconv.Itoa(v.Priority), show.Truncate(cmp.Or(v.NodeName, "-"), 12),
			devicesText(v.Milli),
			fmt.Sprintf("%s since %s", time.Duration(v.LostSeconds)*time.Second, from),
		})
	}
	t.table("PREEMPTS|PRIO|NODE|DEVICES|WORK LOST", rows)
}

func (t *explainer) quotaTable() {
	q := t.x.Quota
	if q == nil || len(q.Exceeded) == 0 && !t.whatIf {
		return
	}
	var rows [][]string
	for _, l := range q.Lines {
		text := amount
		if l.Whole {
			text = func(n int64) string { return devicesText(n) }
		}
		ceiling := text(l.Ceiling)
		if l.Ceiling == cluster.Uncapped {
			ceiling = "no limit"
		}
		rows = append(rows, []string{show.Truncate(l.Name, 30), text(l.Used), text(l.Limit), ceiling})
	}
	t.table("QUOTA "+strings.ToUpper(show.Truncate(q.Quota, 20))+"|USED|LIMIT|WITH BORROWING", rows)
	rows = nil
	for _, u := range q.Namespaces {
		name := u.Namespace
		if u.Hidden {
			name = "another namespace"
		}
		rows = append(rows, []string{show.Truncate(name, 30), strconv.FormatInt(u.Allocs, 10)})
	}
	t.table("USED BY|ALLOCS", rows)
}

func amount(n int64) string { return strconv.FormatInt(n, 10) }

// devicesText formats a device count given in thousandths.
func devicesText(milli int64) string {
	if milli%1000 == 0 {
		return amount(milli / 1000)
	}
	return strings.TrimRight(fmt.Sprintf("%d.%03d", milli/1000, milli%1000), "0")
}

func are(n int) string {
	if n == 1 {
		return "is"
	}
	return "are"
}

// clock formats a time in UTC. It includes the date unless the time is today.
func clock(at cluster.Time) string {
	if at == 0 {
		return "-"
	}
	u := at.Std().UTC()
	if y, m, d := u.Date(); [3]int{y, int(m), d} == today() {
		return u.Format("15:04:05")
	}
	return u.Format("01-02 15:04")
}

func today() [3]int {
	y, m, d := time.Now().UTC().Date()
	return [3]int{y, int(m), d}
}

// WhyWaiting returns the main lines of an explanation.
func WhyWaiting(x *cluster.Explanation, whatIf bool) []string {
	var text strings.Builder
	t := newExplainer(&text, x, whatIf)
	queued := slices.IndexFunc(x.Groups, func(g *cluster.GroupStatus) bool { return g.Failure != nil })
	if queued >= 0 {
		t.group(x.Groups[queued])
		t.quota()
		t.start(x.Groups[queued])
	}
	for i, w := range x.Waits {
		if !slices.ContainsFunc(x.Waits[:i], func(other *cluster.Wait) bool { return other.Kind == w.Kind }) {
			t.wait(w)
		}
	}
	return strings.FieldsFunc(text.String(), func(r rune) bool { return r == '\n' })
}
