// Package checkpointtest connects real checkpoint writers to a real service, state and bucket in one process. A test
// decides when each rank looks at its directory.
package checkpointtest

import (
	"context"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/uuid"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/checkpoint"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
	"github.com/rxvision/rxvision/server/checkpoints"
)

// Settle is how long the writers wait for writes to settle.
const Settle = 30 * time.Millisecond

// A Region has one job, "train", which keeps two states for an hour.
type Region struct {
	Service *checkpoints.Service
	Metrics *prometheus.Registry
	Bucket  string // directory of Objects
	Objects *blob.Objects
	Backup  func(context.Context, string) ([]byte, error)

	t     *testing.T
	state *state.State
	node  string
	eval  string
	ranks []*Rank // of the latest attempt
	size  int

	mu        sync.Mutex
	index     uint64
	workspace *cluster.Workspace // of the latest version
}

// New returns a region whose job has the given number of ranks.
func New(t *testing.T, ranks int) *Region {
	r := &Region{t: t, state: state.NewState(), Bucket: t.TempDir(), node: uuid.NewString()}
	var err error
	r.Objects, err = blob.OpenObjects(t.Context(), "file://"+r.Bucket, nil)
	rxtest.Must(t, err)
	r.Metrics = prometheus.NewPedanticRegistry()
	r.Backup = func(context.Context, string) ([]byte, error) { return nil, blob.ErrNotFound }
	r.Service = checkpoints.New(checkpoints.Config{
		Store: r, Objects: r.Objects, Logger: slog.Default(), Registerer: r.Metrics,
		Backup: func(ctx context.Context, key string) ([]byte, error) { return r.Backup(ctx, key) },
	})
	r.MustApply(&state.RegisterNode{Node: &cluster.Node{
		ID: r.node, Name: "n", Datacenter: "dc1", NodeResources: new(cluster.NodeResources),
		Attributes: map[string]string{cluster.AttrFeatureLevel: cluster.CurrentFeatureLevel()},
	}})
	r.Resize(ranks)
	return r
}

// Resize registers a version of the job with the given number of ranks.
func (r *Region) Resize(ranks int) {
	r.size = ranks
	r.Submit(func(*cluster.TaskGroup) {})
}

// Submit registers a version of the job, after a change to its group.
func (r *Region) Submit(change func(*cluster.TaskGroup)) {
	job := &cluster.Job{
		Namespace: "default", ID: "train", Name: "train", Type: cluster.JobTypeBatch, Priority: 50,
		TaskGroups: []*cluster.TaskGroup{{
			Name: "g", Count: r.size, Gang: &cluster.Gang{}, Tasks: []*cluster.Task{{Name: "t"}},
			Checkpoints: &cluster.CheckpointPolicy{Keep: 2, Retention: time.Hour, Interval: time.Hour},
		}},
	}
	change(job.TaskGroups[0])
	r.workspace = job.TaskGroups[0].Workspace
	r.eval = uuid.NewString()
	r.MustApply(&state.RegisterJob{EvalID: r.eval, Job: job})
}

// State implements checkpoints.Store.
func (r *Region) State() *state.State { return r.state }

// IsLeader implements checkpoints.Store.
func (r *Region) IsLeader() bool { return true }

// Apply implements checkpoints.Store.
func (r *Region) Apply(_ context.Context, cmd state.Command) (state.Result, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.index++
	*state.StampOf(cmd) = state.Stamp{RequestID: uuid.NewString(), Time: time.Now().UnixNano()}
	result, err := r.state.Apply(r.index, state.EncodeCommand(cmd))
	if err == nil && result.Err != nil {
		err = result.Err
	}
	return result, err
}

// MustApply applies a command that must succeed.
func (r *Region) MustApply(cmd state.Command) {
	r.t.Helper()
	_, err := r.Apply(context.Background(), cmd)
	rxtest.Must(r.t, err)
}

// Set returns the job's checkpoint set, or nil.
func (r *Region) Set() *cluster.CheckpointSet {
	return r.state.Snapshot().CheckpointSet(cluster.CheckpointKey{Namespace: "default", JobID: "train", Group: "g"})
}

// WantStored checks the names of the stored checkpoints, oldest first.
func (r *Region) WantStored(want string) {
	r.t.Helper()
	var names []string
	for _, c := range r.Set().Stored {
		names = append(names, c.Name)
	}
	if got := strings.Join(names, " "); got != want {
		r.t.Errorf("the stored checkpoints are %q, want %q", got, want)
	}
}

// Place ends the current attempt, and places the next one.
func (r *Region) Place() []*Rank {
	for _, rank := range r.ranks {
		rank.End()
	}
	return r.PlaceBeside()
}

// PlaceBeside places the next attempt while the current one still runs.
func (r *Region) PlaceBeside() []*Rank {
	r.t.Helper()
	return r.PlaceJob("train", r.eval)
}

// PlaceJob places the only group of any job.
func (r *Region) PlaceJob(id, eval string) []*Rank {
	r.t.Helper()
	job := r.state.Snapshot().Job(nil, cluster.JobKey{Namespace: "default", ID: id})
	group := job.TaskGroups[0].Name
	plan := &cluster.Plan{EvalID: eval, Namespace: "default", JobID: id}
	r.ranks = nil
	for i := range r.size {
		rank := &Rank{Dir: r.t.TempDir(), region: r, id: uuid.NewString(), rank: i}
		rank.Reopen()
		r.ranks = append(r.ranks, rank)
		plan.Place = append(plan.Place, &cluster.Allocation{
			ID: rank.id, Namespace: "default", EvalID: eval, Name: fmt.Sprintf("%s.%s[%d]", id, group, i), JobID: id,
			JobVersion: job.Version, TaskGroup: group, NodeID: r.node, DesiredStatus: cluster.AllocDesiredRun,
			AllocatedResources: new(cluster.AllocatedResources),
		})
	}
	r.MustApply(&state.ApplyPlans{Plans: []*cluster.Plan{plan}})
	return r.ranks
}

// A Rank is an allocation with its checkpoint directory.
type Rank struct {
	Dir       string
	Writer    *checkpoint.Writer
	Announced checkpoint.Announcement
	Resumed   *checkpoint.Resumed // set by Start
	Warnings  string
	BeforePut func() // runs before each pack is sent, unless it is nil

	region *Region
	id     string
	rank   int
	state  checkpoint.State
}

// Reopen replaces the Writer, as a restart of the agent does.
func (k *Rank) Reopen() {
	t := k.region.t
	dir, err := taskfs.Open(k.Dir)
	rxtest.Must(t, err)
	t.Cleanup(func() { dir.Close() })

	config := checkpoint.Config{
		Boot: "boot", Servers: k, Rank: k.rank, Ranks: k.region.size, MaxBytes: 1 << 31, State: k.state,
		Settle: Settle,
		Save:   func(s checkpoint.State) { k.state = s }, Progress: func(string) {},
		Warn: func(text string) { k.Warnings += text + "\n" },
	}
	if w := k.region.workspace; w != nil {
		config.Code, config.Resume = w.Code, w.Resume
		config.SeedFile, err = os.OpenFile(k.Dir+".seed", os.O_RDWR|os.O_CREATE, 0o600)
		rxtest.Must(t, err)
		t.Cleanup(func() { config.SeedFile.Close() })
	}
	k.Writer = checkpoint.NewWriter(dir, config)
}

func (k *Rank) call(ctx context.Context, req *pb.CheckpointRequest) ([]byte, error) {
	data, _, err := k.Serve(ctx, req)
	return data, err
}

// Serve sends a request as the rank's node does.
func (k *Rank) Serve(ctx context.Context, req *pb.CheckpointRequest) ([]byte, *blob.Link, error) {
	return k.region.Service.Serve(ctx, k.region.state.Snapshot().Alloc(nil, k.id), req)
}

// Get implements checkpoint.Servers.
func (k *Rank) Get(ctx context.Context, name string) ([]byte, error) {
	return k.call(ctx, &pb.CheckpointRequest{Get: name})
}

// Input implements checkpoint.Servers.
func (k *Rank) Input(ctx context.Context, ref string) (*cluster.StoredCheckpoint, tree.Source, error) {
	return tree.OpenInput(ctx, func(ctx context.Context, object string) ([]byte, error) {
		return k.call(ctx, &pb.CheckpointRequest{Input: ref, Get: object})
	})
}

// Put implements checkpoint.Servers.
func (k *Rank) Put(ctx context.Context, name string, data []byte) error {
	if k.BeforePut != nil {
		k.BeforePut()
	}
	_, err := k.call(ctx, &pb.CheckpointRequest{Put: name, Data: data})
	return err
}

// Report implements checkpoint.Servers.
func (k *Rank) Report(
	ctx context.Context, _ *cluster.CheckpointSet, report *cluster.CheckpointReport, manifest []byte,
) (*cluster.CheckpointSet, error) {
	req := &pb.CheckpointRequest{Data: manifest}
	if report != nil {
		req.Report = cluster.Marshal(report)
	}
	data, err := k.call(ctx, req)
	if err != nil {
		return nil, err
	}
	set := new(cluster.CheckpointSet)
	return set, cluster.Unmarshal(data, set)
}

// TryStart restores the directory.
func (k *Rank) TryStart() (err error) {
	k.Resumed, err = k.Writer.Start(context.Background(), tree.Target{Perm: 0o700, UID: -1, GID: -1})
	return err
}

// Start is like TryStart, but must succeed.
func (k *Rank) Start() {
	k.region.t.Helper()
	rxtest.Must(k.region.t, k.TryStart())
}

// Sync lets the writes settle, and looks at the directory once, while the task runs.
func (k *Rank) Sync() {
	k.region.t.Helper()
	time.Sleep(Settle)
	rxtest.Must(k.region.t, k.Writer.Sync(context.Background(), k.Announced))
}

// Finish looks at the directory for the last time. The task has ended at the moment of its last write.
func (k *Rank) Finish(outcome checkpoint.Outcome) error {
	return k.Writer.Finish(context.Background(), k.Announced, checkpoint.Exit{Outcome: outcome})
}

// Exit is like Finish for a task that was asked to stop, and must succeed.
func (k *Rank) Exit() {
	k.region.t.Helper()
	rxtest.Must(k.region.t, k.Finish(checkpoint.Stopped))
}

// End reports that the allocation has failed.
func (k *Rank) End() { k.EndAs(cluster.AllocClientFailed) }

// EndAs reports the last status of the allocation.
func (k *Rank) EndAs(status string) {
	update := *k.region.state.Snapshot().Alloc(nil, k.id)
	update.ClientStatus = status
	k.region.MustApply(&state.UpdateAllocs{NodeID: k.region.node, Allocs: []*cluster.Allocation{&update}})
}

// Write writes a file in place. The file's time is later than that of all earlier files.
func (k *Rank) Write(name, text string) {
	k.region.t.Helper()
	time.Sleep(12 * time.Millisecond) // exceeds the resolution of file times
	path := filepath.Join(k.Dir, name)
	rxtest.Must(k.region.t, os.MkdirAll(filepath.Dir(path), 0o700))
	rxtest.Must(k.region.t, os.WriteFile(path, []byte(text), 0o600))
}

// Save writes a file under a temporary name, and renames the first element of its path into place.
func (k *Rank) Save(name, text string) {
	k.region.t.Helper()
	top, _, _ := strings.Cut(name, "/")
	k.Write(top+".tmp"+name[len(top):], text)
	rxtest.Must(k.region.t, os.RemoveAll(filepath.Join(k.Dir, top)))
	rxtest.Must(k.region.t, os.Rename(filepath.Join(k.Dir, top+".tmp"), filepath.Join(k.Dir, top)))
}

// Want checks the directory's files, given as "PATH=CONTENTS" in order. Long contents are left out.
func (k *Rank) Want(want string) {
	k.region.t.Helper()
	var files []string
	dir := os.DirFS(k.Dir)
	rxtest.Must(k.region.t, fs.WalkDir(dir, ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		data, err := fs.ReadFile(dir, name)
		if len(data) < 20 {
			name += "=" + string(data)
		}
		files = append(files, name)
		return err
	}))
	if got := strings.Join(files, " "); got != want {
		k.region.t.Errorf("rank %d has the files %q, want %q", k.rank, got, want)
	}
}
