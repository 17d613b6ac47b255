package state

import (
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

func TestStoppingReplicaKeepsItsModel(t *testing.T) {
	r := newRegistry(t)
	n := testNode(r.id())
	r.must(&RegisterNode{Node: n})
	eval := r.id()
	r.must(&RegisterJob{Job: servedJob("own", "a", "m"), EvalID: eval})
	a, _ := r.grant(r.Snapshot().Job(nil, ownJob), r.Snapshot().Eval(nil, eval), n, "GPU-0-"+n.ID[:8])

	r.must(&DeregisterJob{Namespace: "own", JobID: "a"})
	r.rejected(&DeleteModel{Model: "m"}, "still has a replica of it")
	r.finishAlloc(a)
	r.must(&DeleteModel{Model: "m"})
}

func TestTaggedJobVersionKeepsItsModel(t *testing.T) {
	r := newRegistry(t)
	r.follow(ownJob, true)
	r.must(&TagVersion{Namespace: "own", JobID: "a", Name: "golden"})
	r.promote(2)
	r.end(r.deploy(ownJob), cluster.DeploymentSuccessful)
	r.must(&Reap{Versions: []JobVersionKey{{"own", "a", 0}}})
	r.rejected(&DeleteModel{Model: "m", Version: 1}, "has a tagged version with it")
}

func TestInvalidModelDeletions(t *testing.T) {
	r := newRegistry(t)
	r.rejected(&DeleteModel{Model: "m", Version: 9}, "version 9")
	for _, retention := range []cluster.ModelRetention{{Versions: -1, Age: time.Hour}, {Versions: 1, Age: -1}} {
		r.rejected(&ExpireModelVersions{Model: "m", Retention: &retention}, "neither may be negative")
	}
}

func TestEmptyRetentionKeepsAllVersions(t *testing.T) {
	r := newRegistry(t)
	r.must(&ExpireModelVersions{Model: "m", Retention: new(cluster.ModelRetention)})
	if got := r.retired(); got != "" {
		t.Errorf("retired the versions %s, want none", got)
	}
}

func TestWaitingBatchJobKeepsExactlyItsModels(t *testing.T) {
	r := newRegistry(t)
	r.push(&cluster.ModelVersion{Model: "second", Digest: digestOf(8)})
	r.push(&cluster.ModelVersion{Model: "unused", Digest: digestOf(9)})
	j := servedJob("own", "a", "m")
	j.Type = cluster.JobTypeBatch
	second := servedJob("own", "a", "second").TaskGroups[0]
	second.Name = "second"
	j.TaskGroups = append(j.TaskGroups, second)
	r.must(&RegisterJob{Job: j, EvalID: r.id()})

	r.rejected(&DeleteModel{Model: "m"}, "serves it")
	r.rejected(&DeleteModel{Model: "second"}, "serves it")
	r.must(&DeleteModel{Model: "unused"})
}
