package api_test

import (
	"net/http"
	"strings"
	"testing"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

const teamQuota = `name        = "team"
description = "What the team may hold"

limit {
  region = "global"
  region_limit {
    cpu        = 250
    memory     = 1000
    memory_max = 1000
  }
}
`

const teamJob = `job "train" {
  namespace = "team"
  type      = "batch"
  group "g" {
    count = 3
    task "t" {
      driver = "raw_exec"
      config {
        command = "/bin/sleep"
      }
      resources {
        cpu    = 100
        memory = 50
      }
    }
  }
}
`

// TestCommandLineTenants uses the CLI to create a namespace with a quota, exhaust the quota and delete both.
func TestCommandLineTenants(t *testing.T) {
	c := newCLI(t)
	c.waitFor("the latest rules version is active", func(snap *state.Snapshot) bool {
		return snap.Rules() == state.CurrentRules
	})
	c.run("namespace list", "default Default shared namespace")
	c.fails(1, "namespace apply -quota team team", `namespace "team" using non-existent quota "team"`)
	c.file("team.hcl", teamQuota)
	c.run("quota apply team.hcl", `Successfully applied quota specification "team"!`)
	c.run("quota list", "team What the team may hold")
	c.run("quota init spec.hcl")
	c.fails(1, "quota apply spec.hcl", "limit[0].variables_limit: is not supported yet")
	quotas := c.client().Quotas()
	_, err := quotas.Register(&nomad.QuotaSpec{Name: "bad", Limits: []*nomad.QuotaLimit{{
		Region: region, RegionLimit: &nomad.QuotaResources{Storage: &nomad.QuotaStorageResources{VariablesMB: 1000}},
	}}}, nil)
	c.wantError(err, "region_limit.storage.variables: is not supported yet")
	team, _, err := quotas.Info("team", nil)
	if err != nil {
		t.Fatal(err)
	}
	team.Limits[0].RegionLimit.Devices = []*nomad.RequestedDevice{{Name: "nvidia/gpu", Count: ptr(uint64(2))}}
	if _, err := quotas.Register(team, nil); err != nil {
		t.Fatal(err)
	}
	c.file("bad.json", `{"Name":"bad","Limits":[{"Region":"mars","RegionLimit":{"CPU":1,"Cores":2}}]}`)
	c.fails(1, "quota apply -json bad.json", `limit[0].region: "mars" does not match this server's region "global"`,
		"limit[0].region_limit.cores: is not supported yet")
	c.run("namespace apply -description Trainers -quota team team", `Successfully applied namespace "team"!`)
	c.file("ns.hcl", "name = \"team\"\ndescription = \"Trainers\"\nquota = \"team\"\nmeta {\n  rx_cohor = \"ml\"\n}\n")
	c.fails(1, "namespace apply ns.hcl", `meta.rx_cohor: unknown key "rx_cohor"; did you mean "rx_cohort"?`)
	c.file("ns.hcl", "name = \"team\"\ndescription = \"Trainers\"\nquota = \"team\"\nmeta {\n  rx_cohort = "+
		"\"ml\"\n}\ncapabilities {\n  disabled_task_drivers = [\"exec\"]\n}\n")
	c.run("namespace apply ns.hcl")
	c.run("namespace status team", "Name = team", "Description = Trainers", "rx_cohort = ml",
		"DisabledDrivers = exec", "global 0 / 250")
	c.run("namespace inspect team", `"Quota": "team"`)

	c.file("prio.hcl", "name = \"prio\"\nmeta {\n  rx_max_priority = \"101\"\n}\n")
	c.fails(1, "namespace apply prio.hcl", `meta.rx_max_priority: "101" must be a number between 1 and 100`)
	c.file("prio.hcl", "name = \"prio\"\nmeta {\n  rx_max_priority = \"40\"\n}\n")
	c.run("namespace apply prio.hcl")
	c.file("prio-job.hcl", strings.Replace(teamJob, `"team"`, "\"prio\"\n  priority = 41", 1))
	c.fails(255, "job plan prio-job.hcl", `priority: is 41; namespace "prio" allows at most 40 (rx_max_priority)`)
	c.fails(1, "job run prio-job.hcl", `priority: is 41; namespace "prio" allows at most 40 (rx_max_priority)`)
	c.file("prio-job.hcl", strings.Replace(teamJob, `"team"`, `"prio"`, 1))
	c.run("job run -detach prio-job.hcl")
	if p := c.store.State().Snapshot().Job(nil, cluster.JobKey{Namespace: "prio", ID: "train"}).Priority; p != 40 {
		t.Errorf("got default priority %d, want the namespace's maximum of 40", p)
	}
	c.run("job stop -purge -detach -namespace prio train")

	c.file("lost.hcl", strings.Replace(teamJob, `"team"`, `"lost"`, 1))
	c.fails(1, "job run lost.hcl", `nonexistent namespace "lost"`)
	c.file("train.hcl", teamJob)
	c.fails(1, "job plan train.hcl", "failed to place 1 allocation",
		`Quota limit hit "cpu exhausted (300 needed > 250 limit)"`)
	c.run("job run -detach train.hcl")
	snap := c.waitFor("two allocations are running and the third is blocked", func(snap *state.Snapshot) bool {
		n := 0
		for _, a := range snap.AllocsByJob(nil, cluster.JobKey{Namespace: "team", ID: "train"}) {
			if a.ClientStatus == cluster.AllocClientRunning {
				n++
			}
		}
		return n == 2 && len(snap.OpenEvals(nil)) == 1
	})
	c.run("job status -namespace team train", "Placement Failure",
		`Quota limit hit "cpu exhausted (300 needed > 250 limit)"`)
	blocked := snap.OpenEvals(nil)[0].ID
	c.run("eval status -namespace team "+blocked, "Status = blocked")
	if e, _, err := c.client().Evaluations().Info(blocked, nil); err != nil || e.QuotaLimitReached != "team" {
		t.Errorf("the evaluation does not name the quota that it waits for: %s, %v", pretty(t, e), err)
	}
	c.run("quota status team", "global 200 / 250 100 / 1000 100 / 1000")
	if usage, _, err := quotas.Usage("team", nil); err != nil || len(usage.Used) != 1 {
		t.Errorf("usage of the quota: %s, %v", pretty(t, usage), err)
	} else {
		for _, used := range usage.Used {
			if d := used.RegionLimit.Devices; len(d) != 1 || d[0].Name != "nvidia/gpu" || *d[0].Count != 0 {
				t.Errorf("devices in use: %s", pretty(t, d))
			}
		}
	}
	c.run("quota inspect team", `"CPU": 200`, `"Name": "nvidia/gpu"`)
	c.file("team.hcl", strings.Replace(teamQuota, "250", "300", 1))
	c.run("quota apply team.hcl")
	c.waitFor("the third allocation is placed under the raised quota", func(snap *state.Snapshot) bool {
		return len(snap.AllocsByJob(nil, cluster.JobKey{Namespace: "team", ID: "train"})) == 3
	})
	c.fails(1, "namespace delete team", `namespace "team" has non-terminal jobs: 3 allocations have not finished`)
	c.fails(1, "quota delete team", `quota "team" is used by 1 namespaces: team`)
	c.run("job stop -detach -namespace team train")
	c.waitFor("all allocations have stopped", func(snap *state.Snapshot) bool {
		j := snap.Job(nil, cluster.JobKey{Namespace: "team", ID: "train"})
		return snap.Usage(nil, "team").Allocs == 0 && j != nil && j.Status == cluster.JobStatusDead
	})
	c.run("namespace delete team", `Successfully deleted namespace "team"!`)
	c.run("quota delete team", `Successfully deleted quota "team"!`)
	c.fails(1, "namespace delete default", "can not delete default namespace")
	c.fails(1, "namespace inspect team", `Namespace "team" matched no namespaces`)
}

// TestQuotaWire reads quotas and usage through the Go client, including the device limits that the CLI does not
// print.
func TestQuotaWire(t *testing.T) {
	w := newTestServer(t)
	w.registerServer("s", state.CurrentRules)
	quotas := w.client().Quotas()
	if _, err := quotas.Register(&nomad.QuotaSpec{
		Name: "q", Limits: []*nomad.QuotaLimit{{Region: region, RegionLimit: &nomad.QuotaResources{
			Devices: []*nomad.RequestedDevice{
				{Name: "nvidia/gpu", Count: ptr(uint64(3))}, {Name: "nvidia/gpu-mib", Count: ptr(uint64(9))},
			},
		}}},
	}, nil); err != nil {
		t.Fatal(err)
	}
	if _, err := w.client().Namespaces().Register(&nomad.Namespace{Name: "x", Quota: "q"}, nil); err != nil {
		t.Fatal(err)
	}
	spec, _, err := quotas.Info("q", nil)
	if err != nil ||
		len(spec.Limits) != 1 ||
		len(spec.Limits[0].Hash) == 0 ||
		*spec.Limits[0].RegionLimit.Devices[0].Count != 3 {
		t.Fatalf("unexpected quota: %s, %v", pretty(t, spec), err)
	}
	list, _, err := quotas.ListUsage(nil)
	if err != nil || len(list) != 1 || len(list[0].Used) != 1 {
		t.Fatalf("unexpected quota usage list: %s, %v", pretty(t, list), err)
	}
	for _, c := range []struct {
		method, path, body string
		status             int
		want               string
	}{
		{http.MethodGet, "/v1/quota/none", "", 404, "quota not found"},
		{http.MethodGet, "/v1/quota/usage/none", "", 404, "quota not found"},
		{http.MethodGet, "/v1/namespace/none", "", 404, "Namespace not found"},
		{http.MethodPut, "/v1/namespace/x", `{"Name":"y"}`, 400, "does not match"},
		{
			http.MethodPut, "/v1/namespace", `{"Name":"y","VaultConfiguration":{"Default":"v"}}`, 500,
			"vault: is not supported yet",
		},
		{http.MethodPut, "/v1/quota", `{"Name":"q"}`, 500, "must provide at least one quota limit"},
		{
			http.MethodPut, "/v1/quota",
			`{"Name":"q","Limits":[{"Region":"global","RegionLimit":{"Devices":[{"Name":"nvidia/gpux"}]}}]}`, 500,
			`unknown device "nvidia/gpux"; did you mean "nvidia/gpu"?`,
		},
		{http.MethodDelete, "/v1/namespace/none", "", 500, `namespace "none" not found`},
		{http.MethodDelete, "/v1/quota/q", "", 500, `quota "q" is used by 1 namespaces: x`},
	} {
		if r := w.do(c.method, c.path, c.body); r.status != c.status || !strings.Contains(r.body, c.want) {
			t.Errorf("%s %s: %d %q, want %d %q", c.method, c.path, r.status, r.body, c.status, c.want)
		}
	}
}

// TestNamespaceMaxPriority checks that no route lets a team exceed its namespace's maximum priority. Lowering the
// maximum also lowers the priority of existing jobs.
func TestNamespaceMaxPriority(t *testing.T) {
	g := newACLServer(t)
	g.registerServer("s", state.CurrentRules)
	limit := func(secret, maxPriority string) reply {
		return g.request("PUT", "/v1/namespace/team", `{"Name":"team","Meta":{"rx_max_priority":"`+maxPriority+`"}}`,
			secret)
	}
	m := g.managementToken()
	team := g.token(`namespace "team" { policy = "write" }`)
	if r := limit(m, "100"); r.status != 200 {
		t.Fatalf("setting the maximum priority: got %d %s, want 200", r.status, r.body)
	}
	job := func(id string, priority int) string {
		j := sleeper(id)
		j.Namespace = ptr("team")
		j.Priority = &priority
		if id == "form" {
			j.Type = ptr("batch")
			j.ParameterizedJob = &nomad.ParameterizedJobConfig{}
		}
		return pretty(t, map[string]any{"Job": j})
	}
	for _, body := range []string{job("web", 80), job("web", 90), job("form", 50)} {
		if r := g.request("PUT", "/v1/jobs", body, team); r.status != 200 {
			t.Fatalf("registering a job: got %d %s, want 200", r.status, r.body)
		}
	}
	if r := limit(m, "60"); r.status != 200 {
		t.Fatalf("lowering the maximum priority: got %d %s, want 200", r.status, r.body)
	}
	g.expect("the team raises the limit", limit(team, "100"), 403, needs+"a management token")
	const why = `priority: is 80; namespace "team" allows at most 60 (rx_max_priority)`
	for path, body := range map[string]string{
		"/v1/jobs": job("web", 80), "/v1/job/web": job("web", 80), "/v1/job/web/plan": job("web", 80),
		"/v1/jobs/what-if":                     job("web", 80),
		"/v1/job/form/dispatch?namespace=team": `{"Priority":80}`,
	} {
		g.expect(path, g.request("PUT", path, body, team), 500, why)
	}
	priority := func() int {
		return g.store.State().Snapshot().Job(nil, cluster.JobKey{Namespace: "team", ID: "web"}).Priority
	}
	if got := priority(); got != 60 {
		t.Errorf("the existing job has priority %d, want 60", got)
	}
	r := g.request("PUT", "/v1/job/web/revert?namespace=team", `{"JobID":"web","JobVersion":0}`, team)
	if r.status != 200 || priority() != 60 {
		t.Errorf("revert to a version with a higher priority: %d %s, priority %d", r.status, r.body, priority())
	}
}

func TestShareCannotChooseItsGPU(t *testing.T) {
	g := newACLServer(t)
	g.request("PUT", "/v1/teams/red", `{"GPUs": 1}`, g.managementToken())
	member := g.token(`namespace "red" { policy = "write" }`)
	for device, want := range map[string]int{"nvidia/gpu": 200, "nvidia/gpu-milli": 403} {
		body := `{"Job": {"ID": "j", "Namespace": "red", "TaskGroups": [{"Name": "g", "Tasks": [{
			"Name": "t", "Driver": "exec", "Config": {"command": "true"}, "Resources": {"Devices": [{
			"Name": "` + device + `", "Count": 10,
			"Constraints": [{"LTarget": "${device.ids}", "Operand": "set_contains", "RTarget": "GPU-1"}]}]}}]}]}}`
		if r := g.request("PUT", "/v1/jobs", body, member); r.status != want {
			t.Errorf("%s: got %d %s, want %d", device, r.status, r.body, want)
		}
	}
}
