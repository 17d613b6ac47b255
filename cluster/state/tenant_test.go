package state

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

func limit(n int64) *int64 { return &n }

// gpuQuota returns a quota for a number of whole GPUs.
func gpuQuota(name string, gpus int64) *cluster.Quota {
	return &cluster.Quota{
		Name: name, Limits: []*cluster.QuotaLimit{
			{Region: "global", Devices: []*cluster.QuotaDevice{{Name: "nvidia/gpu", Count: gpus}}},
		},
	}
}

// tenant registers a job in a namespace and returns it with its pending evaluation.
func (h *harness) tenant(namespace, id string, preemptible bool) (*cluster.Job, *cluster.Evaluation) {
	j := testJob(id, 4)
	j.Namespace = namespace
	if preemptible {
		j.TaskGroups[0].Preempt = &cluster.PreemptPolicy{Reclaim: true}
	}
	eval := h.id()
	h.must(&RegisterJob{Job: j, EvalID: eval})
	return h.Snapshot().Job(nil, cluster.JobKey{Namespace: namespace, ID: id}), h.Snapshot().Eval(nil, eval)
}

// grant tries to place an allocation on a device and reports whether it was placed.
func (h *harness) grant(
	j *cluster.Job, e *cluster.Evaluation, n *cluster.Node, device string,
) (*cluster.Allocation, bool) {
	h.Helper()
	a := testAlloc(h, e, j, n, device)
	res := h.must(&ApplyPlans{
		Plans: []*cluster.Plan{
			{EvalID: e.ID, Namespace: j.Namespace, JobID: j.ID, JobVersion: j.Version, Place: []*cluster.Allocation{a}},
		},
	})
	return a, len(res.Plans[0].Refused) == 0 && !res.Plans[0].Stale
}

func (h *harness) finishAlloc(a *cluster.Allocation) {
	h.Helper()
	h.must(&UpdateAllocs{
		NodeID: a.NodeID, Allocs: []*cluster.Allocation{{ID: a.ID, ClientStatus: cluster.AllocClientComplete}},
	})
}

func (h *harness) rejected(c Command, want string) {
	h.Helper()
	if res := h.do(c); res.Err == nil || !strings.Contains(res.Err.Text, want) {
		h.Fatalf("%T: got %v, want an error containing %q", c, res.Err, want)
	}
}

func TestNamespaces(t *testing.T) {
	h := newHarness(t)
	stray := testJob("a", 1)
	stray.Namespace = "team"
	h.rejected(&RegisterJob{Job: stray, EvalID: h.id()}, "nonexistent namespace")
	h.rejected(&UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "team", Quota: "q"}}},
		`namespace "team" using non-existent quota "q"`)
	h.rejected(&UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "*"}}}, `invalid name "*"`)
	h.rejected(&UpsertNamespaces{
		Namespaces: []*cluster.Namespace{{Name: "team", Meta: map[string]string{cluster.MetaLendPercent: "101"}}},
	}, "between 0 and 100")
	h.must(&UpsertQuotas{Quotas: []*cluster.Quota{gpuQuota("q", 1)}})
	h.must(&UpsertNamespaces{Namespaces: []*cluster.Namespace{{
		Name: "team", Quota: "q", Capabilities: &cluster.NamespaceCapabilities{DisabledTaskDrivers: []string{"exec"}},
		NodePoolConfiguration: &cluster.NamespaceNodePools{Default: "gold", Allowed: []string{"def*"}},
	}}})
	h.rejected(&UpsertNamespaces{
		Namespaces: []*cluster.Namespace{{Name: "other", Quota: "q", Meta: map[string]string{cluster.MetaCohort: "c"}}},
	}, "cannot share")
	wrong := testJob("w", 1)
	wrong.Namespace = "team"
	wrong.NodePool = "silver"
	wrong.TaskGroups[0].Tasks[0].Driver = "exec"
	h.rejected(&RegisterJob{Job: wrong, EvalID: h.id()},
		`task driver "exec" is not allowed in namespace "team" by its capabilities`+"\n"+`node_pool: node pool "silver"`)

	n := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	j, e := h.tenant("team", "a", false)
	a, _ := h.grant(j, e, n, n.NodeResources.Devices[0].Instances[0].ID)
	h.rejected(&DeleteNamespaces{Names: []string{"team"}}, "1 allocations")
	h.finishAlloc(a)
	h.rejected(&DeleteNamespaces{Names: []string{"team"}}, "has non-terminal jobs: a (1 in total)")
	h.must(&DeregisterJob{Namespace: "team", JobID: "a"})
	for _, open := range h.Snapshot().OpenEvalsByJob(j.Key()) {
		h.must(&UpdateEvals{Evals: []*cluster.Evaluation{completed(open)}})
	}
	h.rejected(&DeleteQuotas{Names: []string{"q"}}, "used by 1 namespaces: team")
	h.must(&DeleteNamespaces{Names: []string{"team"}})
	if got := h.Snapshot().Jobs(nil, "team", ""); len(got) != 0 {
		t.Errorf("the namespace's dead jobs were not deleted: %v", got)
	}
	h.must(&DeleteQuotas{Names: []string{"q"}})
	h.rejected(&DeleteNamespaces{Names: []string{cluster.DefaultNamespace}}, "can not delete default namespace")
	if all := h.Snapshot().Namespaces(nil, "d"); len(all) != 1 || all[0].Name != cluster.DefaultNamespace {
		t.Errorf("got namespaces %v, want only the default", all)
	}
}

// Placements that exceed the quota are rejected. Capacity frees up when an allocation finishes or the quota is
// raised.
func TestQuotaIsEnforced(t *testing.T) {
	h := newHarness(t)
	nodes := []*cluster.Node{testNode(h.id()), testNode(h.id())}
	for _, n := range nodes {
		h.must(&RegisterNode{Node: n})
	}
	gpu := func(n, i int) string { return nodes[n].NodeResources.Devices[0].Instances[i].ID }
	h.must(&UpsertQuotas{Quotas: []*cluster.Quota{gpuQuota("q", 1)}})
	h.must(&UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "x", Quota: "q"}, {Name: "y", Quota: "q"}}})
	j, e := h.tenant("x", "j", true)
	res := h.must(&ApplyPlans{Plans: []*cluster.Plan{{
		EvalID: e.ID, Namespace: "x", JobID: "j", JobVersion: j.Version,
		Place: []*cluster.Allocation{testAlloc(h, e, j, nodes[0], gpu(0, 0)), testAlloc(h, e, j, nodes[1], gpu(1, 0))},
	}}})
	if got := res.Plans[0].Refused; len(got) != 1 {
		t.Fatalf("rejected: got %v, want one of the two nodes", got)
	}
	held := h.Snapshot().AllocsByJob(nil, j.Key())
	if len(held) != 1 {
		t.Fatalf("got %d allocations, want 1", len(held))
	}
	j2, e2 := h.tenant("y", "j", false)
	if _, ok := h.grant(j2, e2, nodes[1], gpu(1, 1)); ok {
		t.Fatal("two namespaces hold more than the quota that they share")
	}
	h.must(&ApplyPlans{
		Plans: []*cluster.Plan{
			{
				EvalID: e.ID, Namespace: "x", JobID: "j",
				Stop: []*cluster.AllocStop{{AllocID: held[0].ID, DesiredStatus: cluster.AllocDesiredStop}},
			},
		},
	})
	if _, ok := h.grant(j2, e2, nodes[1], gpu(1, 1)); ok {
		t.Fatal("a stopping allocation must count until its node reports that it finished")
	}
	capacity := h.Snapshot().Index(nil, IndexCapacity)
	h.finishAlloc(held[0])
	if now := h.Snapshot().Index(nil, IndexCapacity); now <= capacity {
		t.Errorf("capacity index %d did not advance when the allocation finished", now)
	}
	if _, ok := h.grant(j2, e2, nodes[1], gpu(1, 1)); !ok {
		t.Fatal("a placement within the quota was rejected")
	}
	capacity = h.Snapshot().Index(nil, IndexCapacity)
	h.must(&UpsertQuotas{Quotas: []*cluster.Quota{gpuQuota("q", 2)}})
	if now := h.Snapshot().Index(nil, IndexCapacity); now <= capacity {
		t.Errorf("capacity index %d did not advance when the quota was raised", now)
	}
	if _, ok := h.grant(j2, e2, nodes[0], gpu(0, 1)); !ok {
		t.Fatal("a placement within the raised quota was rejected")
	}
}

// Only preemptible jobs borrow unused quota, within the borrowing and lending limits. A namespace can always use its
// own quota.
func TestCohort(t *testing.T) {
	h := newHarness(t)
	var devices []string
	n := testNode(h.id())
	instances := &n.NodeResources.Devices[0].Instances
	for i := range 12 {
		*instances = append(*instances, &cluster.NodeDevice{ID: fmt.Sprintf("GPU-%d-more", i), Healthy: true})
	}
	for _, d := range *instances {
		devices = append(devices, d.ID)
	}
	n.NodeResources.Cpu.CpuShares = 1e6
	n.NodeResources.Memory.MemoryMB = 1e6
	h.must(&RegisterNode{Node: n})
	h.must(&UpsertQuotas{Quotas: []*cluster.Quota{gpuQuota("qa", 2), gpuQuota("qb", 4)}})
	member := func(name, quota string, meta ...string) *cluster.Namespace {
		ns := &cluster.Namespace{Name: name, Quota: quota, Meta: map[string]string{cluster.MetaCohort: "ml"}}
		for i := 0; i < len(meta); i += 2 {
			ns.Meta[meta[i]] = meta[i+1]
		}
		return ns
	}
	h.must(&UpsertNamespaces{
		Namespaces: []*cluster.Namespace{
			member("a", "qa", cluster.MetaBorrowPercent, "100"), member("b", "qb", cluster.MetaLendPercent, "75"),
		},
	})
	take := func(j *cluster.Job, e *cluster.Evaluation, want bool) *cluster.Allocation {
		t.Helper()
		a, ok := h.grant(j, e, n, devices[0])
		if ok != want {
			t.Fatalf("granted to %s: got %v, want %v; %+v", j.Namespace, ok, want, h.Snapshot().Allowance(j.Namespace, nil))
		}
		if ok {
			devices = devices[1:]
		}
		return a
	}
	soft, se := h.tenant("a", "soft", true)
	firm, fe := h.tenant("a", "firm", false)
	take(firm, fe, true)
	take(firm, fe, true)
	take(firm, fe, false) // non-preemptible jobs cannot borrow
	take(soft, se, true)
	take(soft, se, true)
	take(soft, se, false) // namespace a may borrow at most 100% of its 2 GPUs
	borrowed := h.Snapshot().Borrowed("a")
	if len(borrowed) != 1 || borrowed[0].Name != "nvidia/gpu" || borrowed[0].Amount != 2000 {
		t.Fatalf("Borrowed = %+v, want 2000 thousandths of nvidia/gpu", borrowed)
	}
	got := borrowed[0].Of(&cluster.AllocatedResources{
		Tasks: map[string]*cluster.AllocatedTaskResources{
			"t": {Devices: []*cluster.AllocatedDevice{{Vendor: "nvidia", Type: "gpu", Milli: 250}}},
		},
	})
	if got != 250 {
		t.Errorf("a quarter of a GPU counts as %d thousandths, want 250", got)
	}
	h.must(&UpsertNamespaces{
		Namespaces: []*cluster.Namespace{member("a", "qa"), member("b", "qb", cluster.MetaLendPercent, "75")},
	})
	take(soft, se, true)
	take(soft, se, false) // namespace b lends at most 75% of its 4 GPUs
	other, oe := h.tenant("b", "other", false)
	for range 4 { // b gets its full quota although 3 GPUs are lent out
		take(other, oe, true)
	}
	take(other, oe, false)
	more, me := h.tenant("b", "more", true)
	take(more, me, false) // nothing left to borrow
	if h.Snapshot().Borrowed("b") != nil {
		t.Error("Borrowed(b) is not nil")
	}
	h.must(&DeleteNamespaces{Names: nil})
}

func TestDevicesCount(t *testing.T) {
	gpu := func(d cluster.AllocatedDevice) *cluster.AllocatedResources {
		d.Vendor = "nvidia"
		d.Type = "gpu"
		d.Name = "H100"
		return &cluster.AllocatedResources{
			Tasks: map[string]*cluster.AllocatedTaskResources{"t": {Devices: []*cluster.AllocatedDevice{&d}}},
		}
	}
	for _, c := range []struct {
		name, limit string
		res         *cluster.AllocatedResources
		want        int64
	}{
		{
			"two whole devices", "nvidia/gpu", gpu(cluster.AllocatedDevice{DeviceIDs: []string{"a", "b"}, MemoryMiB: 1000}),
			2000,
		},
		{
			"whole devices in thousandths", "nvidia/gpu-milli", gpu(cluster.AllocatedDevice{DeviceIDs: []string{"a", "b"}}),
			2000,
		},
		{
			"whole devices in MiB", "nvidia/gpu-mib",
			gpu(cluster.AllocatedDevice{DeviceIDs: []string{"a", "b"}, MemoryMiB: 1000}),
			2000,
		},
		{
			"a quarter", "gpu", gpu(cluster.AllocatedDevice{DeviceIDs: []string{"a"}, Milli: 250, MiB: 200, MemoryMiB: 1000}),
			250,
		},
		{
			"with most of the memory", "nvidia/gpu/H100",
			gpu(cluster.AllocatedDevice{DeviceIDs: []string{"a"}, Milli: 250, MiB: 801, MemoryMiB: 1000}), 801,
		},
		{
			"memory alone, rounded up", "nvidia/gpu",
			gpu(cluster.AllocatedDevice{DeviceIDs: []string{"a"}, MiB: 1, MemoryMiB: 3}),
			334,
		},
		{"unknown device memory", "nvidia/gpu", gpu(cluster.AllocatedDevice{DeviceIDs: []string{"a"}, MiB: 1}), 1000},
		{"another model", "nvidia/gpu/A100", gpu(cluster.AllocatedDevice{DeviceIDs: []string{"a"}}), 0},
		{"another kind", "nvidia/mig-1g.10gb", gpu(cluster.AllocatedDevice{DeviceIDs: []string{"a"}}), 0},
	} {
		u := NewUsage("x", c.res, false)
		if got := deviceDimension(c.limit).of(&u.Total); got != c.want {
			t.Errorf("%s: %d of %s, want %d", c.name, got, c.limit, c.want)
		}
		if u.Add(u.Clone(), -1); len(u.Total.Devices) != 0 || u.Allocs != 0 {
			t.Errorf("%s: got %+v after subtracting, want zero", c.name, u)
		}
	}
}

func TestQuotaProblems(t *testing.T) {
	q := &cluster.Quota{
		Name: "q q", Limits: []*cluster.QuotaLimit{
			{
				Devices: []*cluster.QuotaDevice{
					{Name: "nvidia/gpu", Count: 1}, {Name: "nvidia/gpu-milli", Count: 1}, {Name: "a//b"}, {Name: "x", Count: -1},
				},
			},
		},
	}
	problems := strings.Join(q.Problems(), "\n")
	for _, want := range []string{"invalid name", "duplicates the limit on nvidia/gpu", "must be named TYPE", "is -1"} {
		if !strings.Contains(problems, want) {
			t.Errorf("missing %q in:\n%s", want, problems)
		}
	}
	a := &Allowance{}
	for _, b := range resourceLimits((&cluster.Quota{
		Limits: []*cluster.QuotaLimit{
			{
				CPU: limit(100), MemoryMB: limit(0), MemoryMaxMB: limit(-1),
				Devices: []*cluster.QuotaDevice{{Name: "gpu", Count: 2}},
			},
		},
	})) {
		a.lines = append(a.lines, allowed{resourceLimit: b, ceiling: b.limit})
	}
	by := NewUsage("x", &cluster.AllocatedResources{Tasks: map[string]*cluster.AllocatedTaskResources{"t": {
		Cpu: cluster.AllocatedCPU{CpuShares: 200}, Memory: cluster.AllocatedMemory{MemoryMB: 5},
		Devices: []*cluster.AllocatedDevice{{Type: "gpu", DeviceIDs: []string{"a", "b"}}, {Type: "gpu", Milli: 250}},
	}}}, false)
	want := "cpu exhausted (200 needed > 100 limit)\nmemory_max exhausted (5 needed > 0 limit)\ngpu exhausted (2.25 " +
		"needed > 2 limit)"
	if got := strings.Join(a.Exceeded(by), "\n"); got != want {
		t.Errorf("got:\n%s\nwant:\n%s", got, want)
	}
}

// TestQuotasHold places and stops random allocations in a cohort. Non-preemptible jobs must stay within their quota,
// and borrowing must never exceed lending.
func TestQuotasHold(t *testing.T) {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	r := rand.New(rand.NewPCG(seed, 2))
	h := newHarness(t)
	n := testNode(h.id())
	n.NodeResources.Cpu.CpuShares = 1e6
	n.NodeResources.Memory.MemoryMB = 1e6
	n.NodeResources.Devices[0].Instances = nil
	for i := range 40 {
		n.NodeResources.Devices[0].Instances = append(n.NodeResources.Devices[0].Instances,
			&cluster.NodeDevice{ID: fmt.Sprint("GPU-", i), Healthy: true})
	}
	h.must(&RegisterNode{Node: n})
	nominal := map[string]int64{"a": 3, "b": 5, "c": 8}
	lends := map[string]int64{"a": 100, "b": 60, "c": 50}
	type work struct {
		job  *cluster.Job
		eval *cluster.Evaluation
	}
	var works []work
	for _, name := range []string{"a", "b", "c"} {
		h.must(&UpsertQuotas{Quotas: []*cluster.Quota{gpuQuota(name, nominal[name])}})
		h.must(&UpsertNamespaces{
			Namespaces: []*cluster.Namespace{
				{
					Name: name, Quota: name,
					Meta: map[string]string{cluster.MetaCohort: "x", cluster.MetaLendPercent: fmt.Sprint(lends[name])},
				},
			},
		})
		for _, preemptible := range []bool{true, false} {
			j, e := h.tenant(name, fmt.Sprint("j", preemptible), preemptible)
			works = append(works, work{j, e})
		}
	}
	held := map[*cluster.Allocation]work{}
	free := []string{}
	for _, d := range n.NodeResources.Devices[0].Instances {
		free = append(free, d.ID)
	}
	granted := 0
	kept := 0
	for range 300 {
		if r.IntN(3) == 0 {
			for a := range held { // pick any
				h.finishAlloc(a)
				free = append(free, a.AllocatedResources.Tasks["x"].Devices[0].DeviceIDs...)
				delete(held, a)
				break
			}
			continue
		}
		w := works[r.IntN(len(works))]
		used := map[string]int64{}
		firm := map[string]int64{}
		for _, o := range held {
			used[o.job.Namespace]++
			if !o.job.Preemptible() {
				firm[o.job.Namespace]++
			}
		}
		name := w.job.Namespace
		idle := int64(0)
		for m := range nominal {
			if m == name {
				continue
			}
			if left := nominal[m] - used[m]; left < 0 {
				idle += left
			} else {
				idle += min(left, nominal[m]*lends[m]/100)
			}
		}
		want := used[name] < nominal[name]+max(0, idle)
		if !w.job.Preemptible() {
			want = want && firm[name] < nominal[name]
		}
		a, ok := h.grant(w.job, w.eval, n, free[0])
		if ok != want {
			t.Fatalf("%s preemptible=%v granted %v, want %v: used %v, firm %v",
				name, w.job.Preemptible(), ok, want, used, firm)
		}
		if !ok {
			kept++
			continue
		}
		granted++
		held[a] = w
		free = free[1:]
	}
	if granted < 20 || kept < 5 {
		t.Errorf("%d granted and %d rejected: too few for a meaningful test", granted, kept)
	}
}

// A job never runs more children concurrently than MetaMaxParallel allows.
func TestMaxParallel(t *testing.T) {
	h := newHarness(t)
	n := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	parent := testJob("p", 1)
	parent.Type = cluster.JobTypeBatch
	parent.TaskGroups[0].Update = nil
	parent.ParameterizedJob = &cluster.ParameterizedJobConfig{}
	parent.Meta = map[string]string{cluster.MetaMaxParallel: "2"}
	h.must(&RegisterJob{Job: parent})
	var plans []*cluster.Plan
	for range 3 {
		eval := h.id()
		res := h.must(&DispatchJob{Namespace: cluster.DefaultNamespace, JobID: "p", EvalID: eval})
		child := h.Snapshot().Job(nil, cluster.JobKey{Namespace: cluster.DefaultNamespace, ID: res.JobID})
		e := h.Snapshot().Eval(nil, eval)
		plans = append(plans, &cluster.Plan{
			EvalID: e.ID, Namespace: cluster.DefaultNamespace, JobID: child.ID,
			Place: []*cluster.Allocation{testAlloc(h, e, child, n)},
			Evals: []*cluster.Evaluation{completed(e)},
		})
	}
	res := h.must(&ApplyPlans{Plans: plans}).Plans
	if len(res[0].Refused)+len(res[1].Refused) != 0 || len(res[2].Refused) != 1 {
		t.Fatalf("results %+v, want the third rejected", res)
	}
	limit, running := h.Snapshot().ParallelChildren(h.Snapshot().Job(nil,
		cluster.JobKey{Namespace: cluster.DefaultNamespace, ID: plans[2].JobID}))
	if limit != 2 || running != 2 {
		t.Errorf("%d running with limit %d, want 2 and 2", running, limit)
	}
	h.finishAlloc(plans[0].Place[0])
	again := *plans[2].Place[0]
	again.ID = h.id()
	if res := h.must(
		&ApplyPlans{
			Plans: []*cluster.Plan{
				{
					EvalID: plans[2].EvalID, Namespace: cluster.DefaultNamespace, JobID: plans[2].JobID,
					Place: []*cluster.Allocation{&again},
				},
			},
		},
	); len(res.Plans[0].Refused) != 0 {
		t.Errorf("rejected although a sibling has finished: %+v", res)
	}
}

// randomTenants returns a random command on namespaces or quotas, which may be in use.
func randomTenants(r *rand.Rand) Command {
	name := fmt.Sprintf("team-%d", r.IntN(3))
	switch r.IntN(8) {
	case 0, 1, 2:
		n := &cluster.Namespace{Name: name, Meta: map[string]string{}}
		if r.IntN(3) > 0 {
			n.Quota = fmt.Sprintf("team-%d", r.IntN(3))
			if r.IntN(2) == 0 {
				n.Meta[cluster.MetaCohort] = "all"
			}
		}
		return &UpsertNamespaces{Namespaces: []*cluster.Namespace{n}}
	case 3:
		return &DeleteNamespaces{Names: []string{name}}
	case 4:
		return &DeleteQuotas{Names: []string{name}}
	}
	q := gpuQuota(name, r.Int64N(4))
	q.Limits[0].CPU = limit(r.Int64N(500) - 100)
	return &UpsertQuotas{Quotas: []*cluster.Quota{q}}
}

// servedJob returns a job that serves a model in a namespace.
func servedJob(namespace, id, model string) *cluster.Job {
	j := testJob(id, 1)
	j.Namespace = namespace
	j.TaskGroups[0].Tasks[0].Model = &cluster.ModelRef{Name: model, Reference: model}
	return j
}

// Only jobs in the owning namespace or an allowed namespace may serve a model.
func TestModelsBelongToNamespaces(t *testing.T) {
	h := newHarness(t)
	h.must(&RegisterServer{Server: &cluster.Server{ID: "s", RaftAddr: "s:1", Rules: CurrentRules}})
	h.must(&UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "own"}, {Name: "other"}, {Name: "third"}}})
	version := func(model, digest string) *cluster.ModelVersion {
		return &cluster.ModelVersion{Model: model, Digest: "sha256:" + strings.Repeat(digest, 64)}
	}
	h.rejected(&CreateModelVersion{Version: version("m", "a"), Namespace: "lost"}, `nonexistent namespace "lost"`)
	h.must(&CreateModelVersion{Version: version("m", "a"), Namespace: "own"})
	h.must(&CreateModelVersion{Version: version("m", "b"), Namespace: "other"}) // a later push does not change the owner
	if m := h.Snapshot().Model(nil, "m"); m.Namespace != "own" || m.LatestVersion != 2 {
		t.Fatalf("got model %+v, want version 2 with the original owner", m)
	}
	h.must(&RegisterJob{Job: servedJob("own", "a", "m"), EvalID: h.id()})
	const why = `model "m" belongs to namespace "own", and jobs of namespace "other" may not serve it: ` +
		`its owner can allow this with `
	h.rejected(&RegisterJob{Job: servedJob("other", "b", "m"), EvalID: h.id()}, why)
	if err := h.Snapshot().Admits(servedJob("other", "b", "m")); err == nil || !strings.Contains(err.Error(), why) {
		t.Errorf("Admits = %v", err)
	}
	h.rejected(&SetModelNamespaces{Model: "m", Allowed: []string{"lost"}}, `nonexistent namespace "lost"`)
	h.rejected(&SetModelNamespaces{Model: "n"}, `model "n" is not registered`)
	h.must(&SetModelNamespaces{Model: "m", Allowed: []string{"other", "own", "other"}})
	if m := h.Snapshot().Model(nil, "m"); len(m.AllowedNamespaces) != 1 || !m.Allows("other") || m.Allows("third") {
		t.Errorf("AllowedNamespaces = %v", m.AllowedNamespaces)
	}
	follower := servedJob("other", "b", "m")
	follower.Type = cluster.JobTypeBatch
	follower.TaskGroups[0].Update = nil
	follower.ParameterizedJob = &cluster.ParameterizedJobConfig{Payload: cluster.PayloadOptional}
	follower.TaskGroups[0].Tasks[0].Model = &cluster.ModelRef{Name: "m", Reference: "m@live", Alias: "live"}
	h.must(&SetAlias{Model: "m", Alias: "live", Version: 1})
	h.must(&RegisterJob{Job: follower, EvalID: h.id()})
	h.must(&DispatchJob{Namespace: "other", JobID: "b", EvalID: h.id()})
	h.rejected(&SetAlias{Model: "m", Alias: "live"}, `is followed by a job of namespace "other"`)
	h.must(&SetModelNamespaces{Model: "m"})
	h.rejected(&DispatchJob{Namespace: "other", JobID: "b", EvalID: h.id()}, why)
	h.must(&SetAlias{Model: "m", Alias: "live"}) // a job without access does not block removing the alias

	h.must(&SetModelNamespaces{Model: "m", Allowed: []string{"third", cluster.AllNamespaces}})
	if !h.Snapshot().Model(nil, "m").Allows("anywhere") {
		t.Error("* does not allow every namespace")
	}
	h.must(&DeleteNamespaces{Names: []string{"third"}})
	if m := h.Snapshot().Model(nil, "m"); len(m.AllowedNamespaces) != 1 {
		t.Errorf("a deleted namespace is still allowed: %v", m.AllowedNamespaces)
	}
	h.must(&UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "third"}}})
	h.must(&SetModelNamespaces{Model: "m", Namespace: "third"})
	h.rejected(&DeleteNamespaces{Names: []string{"third"}}, `namespace "third" owns model "m"`)
}

// Any namespace may serve a model until the model gets an owner.
func TestModelsWithoutOwner(t *testing.T) {
	h := newHarness(t)
	h.must(&UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "own"}, {Name: "other"}}})
	h.must(&CreateModelVersion{Version: &cluster.ModelVersion{Model: "m", Digest: "sha256:" + strings.Repeat("a", 64)}})
	h.must(&RegisterJob{Job: servedJob("other", "b", "m"), EvalID: h.id()})
	h.rejected(&SetModelNamespaces{Model: "m", Allowed: []string{"other"}}, "belongs to no namespace yet")
	h.must(&SetModelNamespaces{Model: "m", Namespace: "own"})
	h.rejected(&RegisterJob{Job: servedJob("other", "c", "m"), EvalID: h.id()}, `belongs to namespace "own"`)
}

// A namespace's maximum priority applies to both new and existing jobs.
func TestMaxPriority(t *testing.T) {
	h := newHarness(t)
	h.must(&RegisterServer{Server: &cluster.Server{ID: "s", RaftAddr: "s:1", Rules: CurrentRules}})
	limit := func(priority string) *UpsertNamespaces {
		return &UpsertNamespaces{
			Namespaces: []*cluster.Namespace{{Name: "team", Meta: map[string]string{cluster.MetaMaxPriority: priority}}},
		}
	}
	for _, bad := range []string{"0", "101", "high", ""} {
		h.rejected(limit(bad), "must be a number between 1 and 100")
	}
	job := func(id string, priority int) *cluster.Job {
		j := testJob(id, 1)
		j.Namespace = "team"
		j.Priority = priority
		return j
	}
	h.must(&UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "team"}}})
	h.must(&RegisterJob{Job: job("a", 60), EvalID: h.id()})
	h.must(&RegisterJob{Job: job("a", 100), EvalID: h.id()})
	form := job("form", 30)
	form.Type = cluster.JobTypeBatch
	form.TaskGroups[0].Update = nil
	form.ParameterizedJob = &cluster.ParameterizedJobConfig{Payload: cluster.PayloadOptional}
	h.must(&RegisterJob{Job: form, EvalID: h.id()})
	other := testJob("a", 1)
	other.Priority = 90
	h.must(&RegisterJob{Job: other, EvalID: h.id()})

	h.must(limit("40"))
	const why = `namespace "team" allows at most 40 (rx_max_priority)`
	h.rejected(&RegisterJob{Job: job("b", 41), EvalID: h.id()}, "priority: is 41; "+why)
	h.rejected(&DispatchJob{Namespace: "team", JobID: "form", Priority: 80, EvalID: h.id()}, "priority: is 80; "+why)
	h.must(&DispatchJob{Namespace: "team", JobID: "form", Priority: 40, EvalID: h.id()})
	if err := h.Snapshot().Admits(job("b", 41)); err == nil || !strings.Contains(err.Error(), why) {
		t.Errorf("Admits = %v", err)
	}
	eval := h.id()
	h.must(&RegisterJob{Job: job("b", 40), EvalID: eval, EvalPriority: 99})
	if e := h.Snapshot().Eval(nil, eval); e.Priority != 40 {
		t.Errorf("an evaluation has priority %d", e.Priority)
	}

	key := cluster.JobKey{Namespace: "team", ID: "a"}
	if versions := h.Snapshot().JobVersions(nil, key); len(versions) != 2 ||
		versions[0].Priority != 40 ||
		versions[1].Priority != 40 ||
		h.Snapshot().Job(nil, key).Priority != 40 {
		t.Errorf("versions of the existing job: %+v", versions)
	}
	for _, e := range h.Snapshot().OpenEvalsByJob(key) {
		if e.Priority != 40 {
			t.Errorf("the existing evaluation has priority %d, want 40", e.Priority)
		}
	}
	if j := h.job("a"); j.Priority != 90 {
		t.Errorf("a job of another namespace has priority %d", j.Priority)
	}
	h.must(limit("100"))
	h.must(&RegisterJob{Job: job("a", 100), EvalID: h.id()})
}

func TestNamespaceWithDataIsNotDeleted(t *testing.T) {
	h := newHarness(t)
	h.setNamespace("team")
	deletion := func() Command { return &DeleteNamespaces{Names: []string{"team"}} }
	h.must(&PutFolder{Namespace: "team", Name: "code", Parts: folderParts("one")})
	h.rejected(deletion(), "has checkpoints")

	key := h.id()
	h.must(&AddRootKey{Key: &cluster.RootKey{KeyID: key}})
	h.must(&PutVariable{Variable: &cluster.Variable{Namespace: "team", Path: "secret", KeyID: key, Data: []byte("x")}})
	h.rejected(deletion(), "has 1 variables")
}

func TestInvalidTenantRecords(t *testing.T) {
	h := newHarness(t)
	h.rejected(&UpsertNamespaces{Namespaces: []*cluster.Namespace{nil}}, "missing")
	h.rejected(&UpsertQuotas{Quotas: []*cluster.Quota{nil}}, "missing")
	h.rejected(&UpsertQuotas{Quotas: []*cluster.Quota{gpuQuota("*", 1)}}, "invalid name")
}
