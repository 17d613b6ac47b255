package api_test

import (
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

const costHeader = "month,namespace,job,model,gpu," +
	"requested_seconds,used_seconds,idle_seconds,unmeasured_seconds,unrequested_seconds," +
	"client,prompt_tokens,completion_tokens,requests,person,key\n"

func TestCosts(t *testing.T) {
	g := newACLServer(t)
	start := cluster.TimeOf(time.Date(2026, 12, 1, 0, 0, 0, 0, time.UTC))
	g.apply(&state.RecordCosts{Period: 1, To: start})
	g.apply(&state.RecordCosts{Period: 2, To: start.Add(time.Minute), Month: "2026-12", Charges: []cluster.Charge{
		{Account: cluster.CostAccount{GPU: "T4"}, Time: cluster.GPUTime{Unrequested: 500}},
		{
			Account: cluster.CostAccount{Namespace: "default", Job: "web", Model: "fashion", GPU: "T4"},
			Time:    cluster.GPUTime{Used: 1001, Idle: 2000, Unmeasured: 30},
		},
		{Account: cluster.CostAccount{Namespace: "dev", Job: "hidden", GPU: "T4"}, Time: cluster.GPUTime{Idle: 7}},
		{
			Account:      cluster.CostAccount{Namespace: "dev", Model: "llm", Client: "alice"},
			PromptTokens: 70, CompletionTokens: 30,
		},
	}})
	const (
		spare  = "2026-12,,,,T4,0.000,0.000,0.000,0.000,0.500,,0,0,0,,\n"
		web    = "2026-12,default,web,fashion,T4,3.031,1.001,2.000,0.030,0.000,,0,0,0,,\n"
		hidden = "2026-12,dev,,llm,,0.000,0.000,0.000,0.000,0.000,alice,70,30,0,,\n" +
			"2026-12,dev,hidden,,T4,0.007,0.000,0.007,0.000,0.000,,0,0,0,,\n"
	)
	admin := g.managementToken()
	tenant := g.token(`namespace "default" { policy = "read" }`)
	for _, test := range []struct{ name, token, namespace, want string }{
		{"management", admin, "*", spare + web + hidden},
		{"one namespace", admin, "dev", hidden},
		{"tenant", tenant, "*", web},
		{"all namespaces, no nodes", g.token(`namespace "*" { policy = "read" }`), "*", web + hidden},
		{"nodes", g.token(`namespace "dev" { policy = "read" } node { policy = "read" }`), "*", spare + hidden},
	} {
		path := "/v1/costs?month=2026-12&namespace=" + test.namespace
		if r := g.request("GET", path+"&format=csv", "", test.token); r.body != costHeader+test.want {
			t.Errorf("%s: got status %d and\n%s\nwant\n%s", test.name, r.status, r.body, test.want)
		}
		var report apitype.CostReport
		g.decode(g.request("GET", path, "", test.token), &report)
		var text strings.Builder
		if err := report.WriteCSV(&text); err != nil || text.String() != costHeader+test.want {
			t.Errorf("%s: the JSON report differs: %+v (%v)", test.name, report, err)
		}
		if report.RecordedSeconds != 60 || report.Through != start.Add(time.Minute) {
			t.Errorf("%s: wrong coverage in %+v", test.name, report)
		}
	}
	g.expect("another namespace", g.request("GET", "/v1/costs?namespace=dev", "", tenant), 403,
		needs+`list-jobs in namespace "dev" (the token has it only in ["default"])`)
	g.expect("bad parameters", g.request("GET", "/v1/costs?month=2026-13&format=xls", "", admin), 400,
		`invalid month "2026-13": use YYYY-MM, such as 2026-12`+"\n"+`unknown format "xls": use "json" or "csv"`)
}

func TestCostCSVHasNoFormulas(t *testing.T) {
	for job, want := range map[string]string{
		"train-1":   "train-1",
		"=1+1":      "'=1+1",
		"+1":        "'+1",
		"-1":        "'-1",
		"@SUM(A1)":  "'@SUM(A1)",
		" =1":       "' =1",
		"\t=1":      `\t=1`,
		"a\r\n=1":   `a\r\n=1`,
		"a;=1;;@b":  "a;'=1;;'@b",
		`a",=1`:     `"a"",=1"`,
		`"=cmd|' '`: `"'""=cmd|' '"`,
	} {
		var got strings.Builder
		report := apitype.CostReport{Month: "2026-12", Costs: []apitype.Cost{{Job: job}}}
		if err := report.WriteCSV(&got); err != nil {
			t.Fatal(err)
		}
		want = costHeader + "2026-12,," + want + ",,,0.000,0.000,0.000,0.000,0.000,,0,0,0,,\n"
		if got.String() != want {
			t.Errorf("job %q: got\n%s\nwant\n%s", job, &got, want)
		}
	}
}
