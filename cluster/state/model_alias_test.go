package state

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// registry is a fixture with versions 1 to 4 of model "m", which namespace "own" shares with "other". The alias "prod"
// points at version 1.
type registry struct{ *harness }

var (
	ownJob     = cluster.JobKey{Namespace: "own", ID: "a"}
	ownJob2    = cluster.JobKey{Namespace: "own", ID: "b"}
	foreignJob = cluster.JobKey{Namespace: "other", ID: "c"}
)

func digestOf(n int) string { return fmt.Sprintf("sha256:%064x", n) }

func newRegistry(t *testing.T) registry {
	r := registry{newHarness(t)}
	r.must(&UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "own"}, {Name: "other"}}})
	for n := range 4 {
		r.push(&cluster.ModelVersion{Model: "m", Digest: digestOf(n + 1)})
	}
	r.must(&SetModelNamespaces{Model: "m", Allowed: []string{"other"}})
	r.promote(1)
	t.Cleanup(func() {
		if err := r.Snapshot().Check(); err != nil {
			t.Error(err)
		}
	})
	return r
}

func (r registry) push(v *cluster.ModelVersion) uint64 {
	r.Helper()
	return r.must(&CreateModelVersion{Version: v, Namespace: "own"}).Version
}

func (r registry) promote(version uint64) {
	r.Helper()
	r.must(&SetAlias{Model: "m", Alias: "prod", Version: version, By: "ann"})
}

// follow registers a job that follows the alias, and lets its first deployment succeed.
func (r registry) follow(k cluster.JobKey, autoRevert bool) {
	r.Helper()
	j := testJob(k.ID, 1)
	j.Namespace = k.Namespace
	j.TaskGroups[0].Update = &cluster.UpdateStrategy{MaxParallel: 1, AutoRevert: autoRevert}
	j.TaskGroups[0].Tasks[0].Model = &cluster.ModelRef{Reference: "m@prod", Name: "m", Alias: "prod"}
	j.TaskGroups[0].Tasks[0].Config = []byte(`{"model":"m@prod","threads":4.50}`)
	r.must(&RegisterJob{Job: j})
	r.end(r.deploy(k), cluster.DeploymentSuccessful)
}

// deploy starts a deployment of the job's current version.
func (r registry) deploy(k cluster.JobKey) (id string) {
	r.Helper()
	c := &rollout{harness: r.harness, key: k}
	c.deploy(1, 0)
	return c.d
}

// end ends a deployment and returns its description.
func (r registry) end(id, status string) string {
	r.Helper()
	r.must(&UpdateDeployment{
		Update: &cluster.DeploymentStatusUpdate{DeploymentID: id, Status: status, StatusDescription: "why"},
	})
	return r.Snapshot().Deployment(nil, id).StatusDescription
}

func (r registry) fail(k cluster.JobKey) string {
	r.Helper()
	return r.end(r.deploy(k), cluster.DeploymentFailed)
}

// want checks the versions of the alias and of the jobs, and the latest moves.
func (r registry) want(alias uint64, jobs map[cluster.JobKey]uint64, history ...string) {
	r.Helper()
	snap := r.Snapshot()
	if got := snap.Model(nil, "m").Aliases["prod"]; got != alias {
		r.Errorf("the alias is at version %d, want %d", got, alias)
	}
	for k, want := range jobs {
		if got := snap.Job(nil, k).TaskGroups[0].Tasks[0].Model; got.Version != want || got.Alias != "prod" {
			r.Errorf("job %s serves %+v, want version %d by its alias", k.ID, got, want)
		}
	}
	for i, want := range history {
		m := snap.AliasMoves(nil, "m")[i]
		if got := fmt.Sprintf("%s %d>%d %s", m.Kind, m.From, m.To, m.Status); got != want {
			r.Errorf("move %d is %q, want %q", i, got, want)
		}
	}
}

type served = map[cluster.JobKey]uint64

func TestFailedRolloutMovesAliasBack(t *testing.T) {
	for _, autoRevert := range []bool{true, false} {
		t.Run(fmt.Sprint("auto_revert=", autoRevert), func(t *testing.T) {
			r := newRegistry(t)
			r.follow(ownJob, autoRevert)
			r.follow(ownJob2, autoRevert)
			r.follow(foreignJob, autoRevert)
			r.promote(2)
			r.end(r.deploy(foreignJob), cluster.DeploymentSuccessful)
			r.want(2, served{ownJob: 2, ownJob2: 2, foreignJob: 2}, "promote 1>2 running")

			if got, want := r.fail(ownJob), `alias "prod" of model "m" is back at version 1`; !strings.Contains(got, want) {
				t.Errorf("got description %q, want %q in it", got, want)
			}
			r.want(1, served{ownJob: 1, ownJob2: 1, foreignJob: 1}, "automatic rollback 2>1 running", "promote 1>2 rolled back")

			// Failures during the rollback move nothing.
			r.fail(ownJob)
			r.fail(ownJob2)
			r.want(1, served{ownJob: 1, ownJob2: 1}, "automatic rollback 2>1 failed")

			r.promote(3)
			r.want(3, served{ownJob: 3, ownJob2: 3, foreignJob: 3})
		})
	}
}

func TestOtherNamespaceNeverMovesAlias(t *testing.T) {
	r := newRegistry(t)
	r.follow(ownJob, true)
	r.follow(foreignJob, true)
	r.promote(2)
	if got, want := r.fail(foreignJob), `the job keeps version 1 of model "m"`; !strings.Contains(got, want) {
		t.Errorf("got description %q, want %q in it", got, want)
	}
	r.end(r.deploy(ownJob), cluster.DeploymentSuccessful)
	r.want(2, served{ownJob: 2, foreignJob: 1}, "promote 1>2 successful")

	r.promote(2) // tries again
	r.want(2, served{ownJob: 2, foreignJob: 2}, "promote 2>2 running")
	r.fail(foreignJob)
	r.want(2, served{foreignJob: 1}, "promote 2>2 failed")
	r.promote(3)
	r.want(3, served{ownJob: 3, foreignJob: 3})
}

func TestTwoAliasMovesAtOnce(t *testing.T) {
	start := func(t *testing.T) (r registry, first string) {
		r = newRegistry(t)
		r.follow(ownJob, false)
		r.promote(2)
		first = r.deploy(ownJob)
		r.promote(3)
		return r, first
	}

	for _, status := range []string{cluster.DeploymentFailed, cluster.DeploymentSuccessful} {
		t.Run("a first deployment that ends as "+status+" decides nothing", func(t *testing.T) {
			r, first := start(t)
			r.end(first, status)
			r.want(3, served{ownJob: 3}, "promote 2>3 running", "promote 1>2 superseded")
		})
	}
	t.Run("a failure skips the untested version", func(t *testing.T) {
		r, _ := start(t)
		r.fail(ownJob)
		r.want(1, served{ownJob: 1}, "automatic rollback 3>1 successful", "promote 2>3 rolled back")
	})
	t.Run("a stale request is refused", func(t *testing.T) {
		r, _ := start(t)
		r.rejected(&SetAlias{Model: "m", Alias: "prod", Rollback: true, Expect: new(uint64(2))}, "from version 2 to 3")
	})
	t.Run("a repeated request changes nothing", func(t *testing.T) {
		r, _ := start(t)
		r.promote(3)
		r.want(3, nil, "promote 2>3 running")
	})
}

func TestJobChangesDuringAliasRollout(t *testing.T) {
	start := func(t *testing.T) registry {
		r := newRegistry(t)
		r.follow(ownJob, true)
		r.promote(2)
		return r
	}
	scale := func(count int64) *ScaleJob {
		return &ScaleJob{Namespace: "own", JobID: "a", Group: "web", Count: &count}
	}

	t.Run("scaled", func(t *testing.T) {
		r := start(t)
		r.must(scale(2))
		r.fail(ownJob)
		r.want(1, served{ownJob: 1})
	})
	t.Run("scaled to zero", func(t *testing.T) {
		r := start(t)
		r.must(scale(0))
		r.want(2, nil, "promote 1>2 successful")
	})
	for _, purge := range []bool{false, true} {
		t.Run(fmt.Sprint("stopped with purge=", purge), func(t *testing.T) {
			r := start(t)
			r.must(&DeregisterJob{Namespace: "own", JobID: "a", Purge: purge})
			r.want(2, nil, "promote 1>2 cancelled")
		})
	}
	t.Run("reverted by hand", func(t *testing.T) {
		r := start(t)
		r.must(&RegisterJob{Job: cluster.Clone(r.Snapshot().JobVersion(nil, ownJob, 0)), KeepModels: true})
		r.want(2, served{ownJob: 1}, "promote 1>2 cancelled")
		r.promote(3)
		r.want(3, served{ownJob: 3})
	})
	t.Run("a later failure is not the model's", func(t *testing.T) {
		r := start(t)
		r.end(r.deploy(ownJob), cluster.DeploymentSuccessful)
		r.must(scale(2))
		r.fail(ownJob)
		r.want(2, served{ownJob: 2}, "promote 1>2 successful")
	})
	t.Run("an old log still detaches the job", func(t *testing.T) {
		r := newRegistry(t)
		r.follow(ownJob, true)
		r.applyUnder(secondRules, &SetAlias{Model: "m", Alias: "prod", Version: 2})
		r.applyUnder(secondRules, &UpdateDeployment{
			Update: &cluster.DeploymentStatusUpdate{DeploymentID: r.deploy(ownJob), Status: cluster.DeploymentFailed},
		})
		task := r.Snapshot().Job(nil, ownJob).TaskGroups[0].Tasks[0]
		if task.Model.Alias != "" || string(task.Config) != `{"model":"m:1","threads":4.50}` {
			t.Errorf("got model %+v and config %s, want m:1", task.Model, task.Config)
		}
	})
}

func TestRollbacksGoFurtherBack(t *testing.T) {
	r := newRegistry(t)
	rollback := func() *SetAlias { return &SetAlias{Model: "m", Alias: "prod", Rollback: true} }
	r.promote(2)
	r.promote(3)
	r.must(rollback())
	r.must(rollback())
	r.want(1, nil, "rollback 2>1 successful", "rollback 3>2 successful")
	r.rejected(rollback(), "no version before 1")

	for i := range 2 * cluster.MaxAliasMoves {
		r.promote(uint64(2 + i%2))
	}
	if got := len(r.Snapshot().AliasMoves(nil, "m")); got != cluster.MaxAliasMoves {
		t.Errorf("the history has %d moves, want %d", got, cluster.MaxAliasMoves)
	}
	r.must(&DeleteModel{Model: "m", Version: 2})
	r.rejected(rollback(), `version 2 of model "m" was deleted`)
}

func TestBreakingVersionsNeedForce(t *testing.T) {
	tensor := func(name, datatype string, shape ...int64) cluster.TensorSpec {
		return cluster.TensorSpec{Name: name, Datatype: datatype, Shape: shape}
	}
	type version = *cluster.ModelVersion
	for name, test := range map[string]struct {
		change func(version)
		want   string
	}{
		"wider input":      {func(v version) { v.Inputs[0].Shape[1] = -1 }, ""},
		"another output":   {func(v version) { v.Outputs = append(v.Outputs, tensor("z", "FP32", 1)) }, ""},
		"fixed batch":      {func(v version) { v.Inputs[0].Shape[0] = 1 }, `"x" changes from FP32[-1,4] to FP32[1,4]`},
		"input rank":       {func(v version) { v.Inputs[0].Shape = []int64{-1} }, "to FP32[-1];"},
		"input type":       {func(v version) { v.Inputs[0].Datatype = "FP16" }, "to FP16[-1,4]"},
		"renamed input":    {func(v version) { v.Inputs[0].Name = "w" }, `input "x" is gone, input "w" is new`},
		"renamed output":   {func(v version) { v.Outputs[0].Name = "linear_1" }, `output "y" is gone`},
		"more classes":     {func(v version) { v.Outputs[0].Shape[1] = 11 }, "to FP32[-1,11]"},
		"no preprocessing": {func(v version) { v.Properties = nil }, "it takes no images"},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRegistry(t)
			v := &cluster.ModelVersion{
				Model: "m", Digest: digestOf(5), Properties: map[string]string{cluster.PreprocessProperty: "{}"},
				Inputs:  []cluster.TensorSpec{tensor("x", "FP32", -1, 4)},
				Outputs: []cluster.TensorSpec{tensor("y", "FP32", -1, 10)},
			}
			r.must(&SetAlias{Model: "m", Alias: "new", Version: r.push(v)})
			v.Digest = digestOf(6)
			test.change(v)
			r.push(v)

			if test.want != "" {
				r.rejected(&SetAlias{Model: "m", Alias: "new", Version: 6}, test.want)
			}
			r.must(&SetAlias{Model: "m", Alias: "new", Version: 6, Force: test.want != ""})
			if got := r.Snapshot().LatestAliasMove(nil, "m", "new"); got.To != 6 || got.Forced != (test.want != "") {
				t.Errorf("got move %+v", got)
			}
		})
	}
}

func TestOnlyUnusedVersionsAreDeleted(t *testing.T) {
	r := newRegistry(t)
	version := func(n uint64) *DeleteModel { return &DeleteModel{Model: "m", Version: n} }
	r.rejected(version(1), `alias "prod" points at it`)
	r.follow(foreignJob, true)
	r.rejected(&DeleteModel{Model: "m"}, `a job of namespace "other" serves it`)
	r.promote(2)
	r.rejected(version(1), "its last stable version")
	r.end(r.deploy(foreignJob), cluster.DeploymentSuccessful)
	r.must(version(1))
	r.rejected(&RegisterJob{Job: cluster.Clone(r.Snapshot().JobVersion(nil, foreignJob, 0)), KeepModels: true}, "deleted")

	r.push(&cluster.ModelVersion{Model: "pipeline", Digest: digestOf(9), Manifest: &cluster.ModelManifest{
		Files:  []cluster.ModelFile{{Path: "shared", Digest: digestOf(2)}, {Path: "own", Digest: digestOf(8)}},
		Models: []*cluster.ModelRef{{Name: "m", Version: 4, Digest: digestOf(4)}},
	}})
	r.rejected(version(4), "it is a step of ensemble pipeline:1")
	r.rejected(&DeleteModel{Model: "pipeline", Version: 1}, "delete the model instead")
	r.must(&DeleteModel{Model: "pipeline"})
	r.must(version(4))
	if v, err := r.Snapshot().ResolveModel(&cluster.ModelRef{Name: "m"}); err != nil || v.Version != 3 {
		t.Errorf("the newest version is %+v, %v; want 3", v, err)
	}

	stale := r.Snapshot().RetiredArtifacts(nil)
	if got := r.push(&cluster.ModelVersion{Model: "m", Digest: digestOf(4)}); got != 5 {
		t.Errorf("a push after the deletion made version %d, want 5", got)
	}
	if got, want := r.retired(), "1 8 9"; got != want {
		t.Errorf("got retired files %s, want %s", got, want)
	}
	r.must(version(5))
	r.must(&ForgetArtifacts{Artifacts: stale})
	if got, want := r.retired(), "4"; got != want {
		t.Errorf("got retired files %s, want %s", got, want)
	}

	r.must(&DeregisterJob{Namespace: "other", JobID: "c"})
	r.must(&DeleteModel{Model: "m"})
	if got := r.Snapshot().Footprint("own"); got.Bytes != 0 {
		t.Errorf("the deleted models still take %d bytes", got.Bytes)
	}
}

func (r registry) retired() string {
	var numbers []string
	for _, a := range r.Snapshot().RetiredArtifacts(nil) {
		numbers = append(numbers, a.Digest[len(a.Digest)-1:])
	}
	return strings.Join(numbers, " ")
}

func TestModelRetention(t *testing.T) {
	for want, retention := range map[string]cluster.ModelRetention{
		"3": {Versions: 1}, // the alias keeps version 2, and its rollback version 1
		"":  {Versions: 1, Age: time.Hour},
	} {
		r := newRegistry(t)
		r.promote(2)
		r.must(&ExpireModelVersions{Model: "m", Retention: &retention})
		if got := r.retired(); got != want {
			t.Errorf("retention %+v retired %q, want %q", retention, got, want)
		}
	}
}

func TestAliasMountsNoFurtherSteps(t *testing.T) {
	r := newRegistry(t)
	r.push(&cluster.ModelVersion{Model: "step", Digest: digestOf(9)})
	steps := []*cluster.ModelRef{{Name: "step", Version: 1, Digest: digestOf(9)}}
	pipeline := r.push(&cluster.ModelVersion{
		Model: "m", Digest: digestOf(5), Manifest: &cluster.ModelManifest{Models: steps},
	})
	for k, driver := range map[cluster.JobKey]string{ownJob: "onnx", foreignJob: "exec"} {
		j := testJob(k.ID, 1)
		j.Namespace = k.Namespace
		j.TaskGroups[0].Tasks[0].Driver = driver
		j.TaskGroups[0].Tasks[0].Model = &cluster.ModelRef{Reference: "m@prod", Name: "m", Alias: "prod"}
		r.must(&RegisterJob{Job: j})
	}

	r.promote(pipeline)
	r.want(pipeline, served{ownJob: pipeline, foreignJob: 1})
	if got := r.Snapshot().LatestAliasMove(nil, "m", "prod").Rollouts[1]; got.Status != cluster.MoveFailed {
		t.Errorf("got the rollout %+v, want a failed one", got)
	}

	r.promote(2)
	r.want(2, served{ownJob: 2, foreignJob: 2})
}

func TestTrialGuardsTraffic(t *testing.T) {
	r := newRegistry(t)
	push := func(n int, outcome, text string) uint64 {
		properties := map[string]string{cluster.TrialProperty: outcome, "rxvision_text_rerank": text}
		return r.push(&cluster.ModelVersion{Model: "m", Digest: digestOf(n), Properties: properties})
	}
	refused := func(c Command, want string) {
		t.Helper()
		if err := r.do(c).Err; err == nil || !strings.Contains(err.Text, want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	doubtful := push(5, "inconclusive: unknown city", "yes")
	refused(&SetAlias{Model: "m", Alias: "prod", Version: doubtful}, "unknown city") // version 1 has had no trial
	r.must(&SetAlias{Model: "m", Alias: "prod", Version: doubtful, Force: true})
	r.promote(push(6, "passed", "yes"))

	refused(&SetAlias{Model: "m", Alias: "prod", Version: push(7, "inconclusive: NaN", "yes")}, "made-up input")
	refused(&SetAlias{Model: "m", Alias: "prod", Version: push(8, "passed", "")}, "requests with texts")
	refused(&SetAlias{Model: "m", Alias: "prod", Version: push(10, "skipped: it is slow", "yes")}, "it is slow")
	old := r.push(&cluster.ModelVersion{Model: "m", Digest: digestOf(11), Properties: map[string]string{
		"rxvision_warnings": "the model is untested, because it fails on a made-up input; add a sample", // by 0.3.0
	}})
	refused(&SetAlias{Model: "m", Alias: "prod", Version: old}, "made-up input")
	refused(&SetAlias{Model: "m", Alias: "new", Version: push(9, "failed: wrong size", ""), Force: true}, "wrong size")
	j := testJob("newest", 1)
	j.Namespace = "own"
	j.TaskGroups[0].Tasks[0].Model = &cluster.ModelRef{Reference: "m", Name: "m"}
	j.TaskGroups[0].Tasks[0].Driver = "onnx"
	refused(&RegisterJob{Job: j}, "has failed its trial")

	r.must(&SetAlias{Model: "m", Alias: "prod", Rollback: true})
	if got := r.Snapshot().Model(nil, "m").Aliases["prod"]; got != doubtful {
		t.Errorf("the rollback led to version %d, want %d", got, doubtful)
	}
}

func TestMoveAnnouncesPause(t *testing.T) {
	for name, tc := range map[string]struct {
		count, canary int
		want          bool
	}{"one replica": {1, 0, true}, "two replicas": {2, 0, false}, "a canary": {1, 1, false}} {
		t.Run(name, func(t *testing.T) {
			r := newRegistry(t)
			j := testJob("serve", tc.count)
			j.Namespace = "own"
			j.TaskGroups[0].Update = &cluster.UpdateStrategy{MaxParallel: 1, Canary: tc.canary}
			j.TaskGroups[0].Tasks[0].Driver = "onnx"
			j.TaskGroups[0].Tasks[0].Model = &cluster.ModelRef{Reference: "m@prod", Name: "m", Alias: "prod"}
			r.must(&RegisterJob{Job: j})
			r.promote(2)

			snap := r.Snapshot()
			warnings := snap.MoveWarnings(snap.LatestAliasMove(nil, "m", "prod"))
			if got := strings.Contains(strings.Join(warnings, " "), "pauses"); got != tc.want {
				t.Errorf("got %q, want a pause = %t", warnings, tc.want)
			}
		})
	}
}

// pushProgram registers a version whose command is the word, and returns its number.
func (r registry) pushProgram(word, image string) uint64 {
	p := &cluster.ModelProgram{Command: []string{word}, Image: image, Protocol: cluster.ProtocolHTTP}
	return r.push(&cluster.ModelVersion{
		Model: "m", Digest: fmt.Sprintf("sha256:%064x", word), Platform: cluster.PlatformFiles,
		Manifest: &cluster.ModelManifest{Program: p},
	})
}

func TestCodeNeedsTheRightToRunIt(t *testing.T) {
	r := newRegistry(t)
	first, second, third := r.pushProgram("a", ""), r.pushProgram("b", ""), r.pushProgram("c", "")
	move := func(version uint64, mayRunIn ...string) *SetAlias {
		return &SetAlias{Model: "m", Alias: "prod", Version: version, Force: true, MayRunIn: mayRunIn}
	}
	wantCommands := func(want string) {
		t.Helper()
		var got string
		for _, k := range []cluster.JobKey{ownJob, foreignJob} {
			got += r.Snapshot().Job(nil, k).TaskGroups[0].ProgramTask().Server.Program.Command[0]
		}
		if got != want {
			t.Errorf("the jobs run %q, want %q", got, want)
		}
	}

	r.rejected(move(first, "other"), `needs submit-job in namespace "own"`)
	r.must(move(first, "own"))
	for _, k := range []cluster.JobKey{ownJob, foreignJob} {
		j := testJob(k.ID, 1)
		j.Namespace = k.Namespace
		j.TaskGroups[0].Update = &cluster.UpdateStrategy{MaxParallel: 1}
		task := j.TaskGroups[0].Tasks[0]
		task.Driver, task.Server = "exec", new(cluster.ModelServer)
		task.Meta = map[string]string{cluster.MetaModelProgram: "true"}
		task.Model = &cluster.ModelRef{Reference: "m@prod", Name: "m", Alias: "prod"}
		r.must(&RegisterJob{Job: j})
		r.end(r.deploy(k), cluster.DeploymentSuccessful)
	}
	wantCommands("aa")

	r.must(move(second, "own"))
	r.end(r.deploy(ownJob), cluster.DeploymentSuccessful)
	wantCommands("ba")
	r.rejected(&SetAlias{Model: "m", Alias: "prod", Rollback: true}, "needs submit-job")

	// An automatic rollback must not bring the second version to the other namespace either.
	r.must(move(third, "own"))
	r.fail(ownJob)
	wantCommands("ba")

	r.must(move(third, "own", "other"))
	wantCommands("cc")
	r.rejected(move(1, "own"), "brings no server")
	r.rejected(move(r.pushProgram("d", "image"), "own"), "needs the driver docker")
}

func TestGuardedAliasRefusesCode(t *testing.T) {
	r := newGuardedRegistry(t)
	move := moveTo(r.pushProgram("a", ""))
	move.MayRunIn = []string{cluster.AllNamespaces}
	r.rejected(move, "only ONNX models can be scored")
}
