package sim

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/jobspec"
	"github.com/rxvision/rxvision/server/people"
	"github.com/rxvision/rxvision/server/planner"
)

// Times in a lab, in seconds.
const (
	labMinute = 60
	labHour   = 60 * labMinute
	labDay    = 24 * labHour

	labTick       = 30
	labStartup    = labMinute      // from a placement until a run works, or a replica answers
	labCheckpoint = 15 * labMinute // of work between two checkpoints
)

// A lab is a small cluster whose teams use only rxvision's commands. It has the real planner, state machine and
// scheduler, with simulated agents. It takes its clock and its log from a day.
type lab struct {
	*day
	nodes  []*cluster.Node
	code   string // reference to the folder that every team has uploaded
	events map[int64][]func(context.Context) error
	models []*labModel
	runs   []*labRun  // that were submitted
	items  []*labItem // that are submitted and unfinished

	exits   map[string]int64              // when each stopping allocation exits
	planned func(*state.ApplyPlans) error // called after each committed batch
	result  WeekReport
}

// A labModel is a deployed model.
type labModel struct {
	key   cluster.JobKey
	needs func() int // replicas, now
}

// A labRun is one call of `rxvision run`.
type labRun struct {
	team, person string
	options      apitype.JobOptions
	gpus         float64 // of each member
	members      int
	resumes      bool
	lengths      []int64 // seconds of work, for each item

	items      []*labItem
	heldNoGPUs bool // its person, at submission
}

func (r *labRun) key() cluster.JobKey { return cluster.JobKey{Namespace: r.team, ID: r.options.Name} }

// size returns the GPUs of one item.
func (r *labRun) size() float64 { return r.gpus * float64(r.members) }

// A labItem is one item of a sweep, or all of another run.
type labItem struct {
	*labRun
	group   string
	left    int64    // seconds of work after the last checkpoint
	attempt []string // IDs of the allocations; nil while the item waits
	savedAt int64    // when the attempt began its unsaved work

	started           bool
	firstWait, waited int64 // seconds until the first start, and in all
	preempted         int
}

func newLab(seed uint64, fairShare bool, nodeGPUs ...int64) (*lab, error) {
	d, err := new(Trace).newDay(DayConfig{Seed: seed})
	if err != nil {
		return nil, err
	}
	l := &lab{
		day: d, events: map[int64][]func(context.Context) error{}, exits: map[string]int64{},
		planned: func(*state.ApplyPlans) error { return nil },
	}

	setup := []state.Command{&state.SetClusterMeta{ClusterID: "lab", FairShare: fairShare}}
	for i, gpus := range nodeGPUs {
		l.nodes = append(l.nodes, labNode(i, gpus))
		setup = append(setup, &state.RegisterNode{Node: l.nodes[i]})
	}
	return l, l.applyAll(setup...)
}

// labNode returns a node with 8 cores and 64 GiB for each GPU.
func labNode(i int, gpus int64) *cluster.Node {
	name := fmt.Sprintf("node-%d", i)
	n := TraceNode{Name: name, CPU: gpus * 8 * 2500, Memory: gpus * 64 << 10, GPUs: gpus, Model: "A100"}.record(name)
	n.Drivers[jobspec.DriverONNX] = n.Drivers[jobspec.DriverExec]
	n.Attributes = map[string]string{
		cluster.AttrFeatureLevel:                        cluster.CurrentFeatureLevel(),
		cluster.AttrNetworkMode + cluster.NetworkBridge: "true",
	}

	r := n.NodeResources
	r.Cpu.TotalCpuCores = uint16(gpus * 8)
	r.Disk.DiskMB = 1 << 22
	r.Networks = []*cluster.NetworkResource{{Mode: cluster.NetworkHost, IP: fmt.Sprintf("10.0.0.%d", i+1)}}
	r.MinDynamicPort, r.MaxDynamicPort = 20000, 21000
	r.Devices[0].Attributes = map[string]*cluster.Attribute{"memory": {Int: new(int64(80 << 10)), Unit: "MiB"}}
	return n
}

// Apply implements planner.Store. It replaces the planner's random IDs, so that a seed can be replayed.
func (l *lab) Apply(_ context.Context, cmd state.Command) (state.Result, error) {
	if register, ok := cmd.(*state.RegisterJob); ok {
		register.EvalID = l.newID()
	}
	return l.apply(cmd)
}

// State implements planner.Store.
func (l *lab) State() *state.State { return l.state }

// WhatIf implements planner.Scheduler. It predicts nothing, because every request is queued anyway.
func (*lab) WhatIf(context.Context, *state.Snapshot, *cluster.Job) (*cluster.Explanation, error) {
	return new(cluster.Explanation), nil
}

func (l *lab) applyAll(commands ...state.Command) error {
	for _, cmd := range commands {
		if _, err := l.apply(cmd); err != nil {
			return err
		}
	}
	return nil
}

// at schedules an event for the tick that contains the given second.
func (l *lab) at(second int64, event func(context.Context) error) {
	l.events[second/labTick] = append(l.events[second/labTick], event)
}

// applyAt schedules a command.
func (l *lab) applyAt(second int64, cmd state.Command) {
	l.at(second, func(context.Context) error { return l.applyAll(cmd) })
}

// loseNode schedules the failure of a random node, and its return.
func (l *lab) loseNode(from, seconds int64) {
	id := l.nodes[l.rnd.IntN(len(l.nodes))].ID
	set := func(status string) state.Command {
		return &state.UpdateNodeStatus{Updates: []state.NodeStatusUpdate{{NodeID: id, Status: status}}}
	}
	l.applyAt(from, set(cluster.NodeStatusDown))
	l.applyAt(from+seconds, set(cluster.NodeStatusReady))
}

// addTeam is like `rxvision team add`, and uploads the team's code. The quota may be nil.
func (l *lab) addTeam(ctx context.Context, name string, quota *int64) error {
	directory := &people.Directory{Store: l, Region: "global"}
	if _, err := directory.AddTeam(ctx, name, apitype.TeamRequest{GPUs: quota}); err != nil {
		return err
	}
	part := cluster.CheckpointPart{Manifest: "a", Tree: new(cluster.CheckpointTree)}
	upload := &state.PutFolder{Namespace: name, Name: "code", Parts: []cluster.CheckpointPart{part}}
	l.code = "folder/code@" + upload.ID()
	return l.applyAll(upload)
}

// request has the planner write and submit a job.
func (l *lab) request(ctx context.Context, team, person string, req *apitype.JobRequest) error {
	p := &planner.Planner{Store: l, Scheduler: l, Parse: parseJob}
	caller := planner.Caller{Namespace: team, ACL: acl.All, Admit: func(j *cluster.Job) ([]string, error) {
		j.Submitter = person
		return nil, nil
	}}
	req.Queue = true // the only suitable node may be down

	plan, err := p.Plan(ctx, caller, req, planner.ToSubmit)
	if err == nil {
		_, err = plan.Carry(ctx)
	}
	return err
}

func parseJob(hcl string) (j *cluster.Job, err error) {
	parsed, _, err := jobspec.Parse("job.hcl", []byte(hcl), jobspec.ParseOptions{})
	if err == nil {
		j, _, err = jobspec.FromAPI(parsed, jobspec.Options{Drivers: jobspec.Drivers()})
	}
	return j, err
}

// release pushes a version of a model, and moves its alias there.
func (l *lab) release(m *labModel, version uint64) error {
	v := &cluster.ModelVersion{Model: m.key.ID, Digest: fmt.Sprintf("sha256:%064x", version)}
	return l.applyAll(
		&state.CreateModelVersion{Namespace: m.key.Namespace, Version: v},
		&state.SetAlias{Model: m.key.ID, Alias: apitype.DefaultAlias, Version: version},
	)
}

// deploy serves a team's model, and from then on scales it to the replicas that it needs.
func (l *lab) deploy(ctx context.Context, team string, each apitype.Resources, needs func() int) error {
	m := &labModel{key: cluster.JobKey{Namespace: team, ID: team + "-model"}, needs: needs}
	l.models = append(l.models, m)
	if err := l.release(m, 1); err != nil {
		return err
	}
	deploy := &apitype.DeployRequest{Model: m.key.ID, Replicas: "0:8"}
	return l.request(ctx, team, "release", &apitype.JobRequest{Resources: each, Deploy: deploy})
}

// submit is like `rxvision run`.
func (l *lab) submit(ctx context.Context, r *labRun) error {
	r.options.Name = fmt.Sprintf("run-%d", len(l.runs))
	run := &apitype.RunRequest{JobOptions: r.options, Command: []string{"train"}, Code: l.code, Nodes: r.members}
	if len(r.lengths) > 1 {
		run.Command = append(run.Command, "{seed}")
		run.Sweep = []string{fmt.Sprintf("seed=1..%d", len(r.lengths))}
	}
	req := &apitype.JobRequest{Resources: apitype.Resources{GPUs: &r.gpus}, Run: run}
	if err := l.request(ctx, r.team, r.person, req); err != nil {
		return err
	}

	r.heldNoGPUs = !slices.ContainsFunc(l.items, func(i *labItem) bool { return i.person == r.person && i.attempt != nil })
	for n, g := range l.state.Snapshot().Job(nil, r.key()).TaskGroups {
		r.items = append(r.items, &labItem{labRun: r, group: g.Name, left: r.lengths[n]})
	}
	l.runs = append(l.runs, r)
	l.items = append(l.items, r.items...)
	return nil
}

// runUntil advances the clock to the given second.
func (l *lab) runUntil(ctx context.Context, end int64) error {
	for ; l.now < end && ctx.Err() == nil; l.now += labTick {
		if err := l.tick(ctx); err != nil {
			return fmt.Errorf("seed %d, at %s: %w", l.cfg.Seed, time.Duration(l.now)*time.Second, err)
		}
	}
	return ctx.Err()
}

func (l *lab) tick(ctx context.Context) error {
	if err := l.sendUpdates(l.work()); err != nil {
		return err
	}
	for _, event := range l.events[l.now/labTick] {
		if err := event(ctx); err != nil {
			return err
		}
	}

	snap := l.state.Snapshot()
	if err := l.applyAll(append(l.scaleModels(snap), l.steps.Watch(snap, l.clock())...)...); err != nil {
		return err
	}
	if err := l.plan(l.planned); err != nil {
		return err
	}
	if err := l.sendUpdates(l.followPlans()); err != nil {
		return err
	}

	l.measure()
	return l.collect()
}

// scaleModels acts as an autoscaler without delay. Like the real one, it must wait for the end of a rollout.
func (l *lab) scaleModels(snap *state.Snapshot) (commands []state.Command) {
	for _, m := range l.models {
		g := snap.Job(nil, m.key).TaskGroups[0]
		if g.Count == m.needs() {
			continue
		}
		if d := snap.LatestDeployment(nil, m.key); d == nil || !d.Active() {
			commands = append(commands, &state.ScaleJob{
				Namespace: m.key.Namespace, JobID: m.key.ID, Group: g.Name, Count: new(int64(m.needs())), EvalID: l.newID(),
			})
		}
	}
	return commands
}
