package api_test

import (
	"encoding/json"
	"iter"
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/jobspec"
)

// writeRoutes maps each PUT route to a sample path and a valid JSON body.
var writeRoutes = map[string]struct{ path, body string }{
	"/v1/jobs": {
		"",
		`{"Job":SMALL,"EnforceIndex":true,"JobModifyIndex":7,"EvalPriority":50,"Submission":{"Source":"x",` +
			`"Format":"hcl2","Variables":"","VariableFlags":{"a":"b"}}}`,
	},
	"/v1/folder/:name": {
		"/v1/folder/code", `{"Parts":[{"Manifest":"m","Digest":"d","Size":1,"Tree":{"All":"a"}}],"Bases":["m"]}`,
	},
	"/v1/folder/:name/object/:object": {},

	"/v1/teams/:name":  {"/v1/teams/red", `{"GPUs":1}`},
	"/v1/people/:name": {"/v1/people/ann", `{"Team":"red","Role":"viewer","NewToken":true}`},
	"/v1/keys":         {"", `{"Name":"k","Models":["fashion"],"Lifetime":60000000000,"PerMinute":1}`},

	"/v1/jobs/parse":    {"", `{"JobHCL":"job \"x\" {}","Variables":"","Canonicalize":true}`},
	"/v1/jobs/what-if":  {"", `{"Job":SMALL,"Diff":true}`},
	"/v1/validate/job":  {"", `{"Job":JOB}`},
	"/v1/job/*job":      {"/v1/job/full", `{"Job":SMALL,"PolicyOverride":false}`},
	"/v1/job/*job/plan": {"/v1/job/full/plan", `{"Job":SMALL,"Diff":true}`},
	"/v1/job/*job/evaluate": {
		"/v1/job/web/evaluate", `{"JobID":"web","EvalOptions":{"ForceReschedule":true}}`,
	},
	"/v1/job/*job/revert": {
		"/v1/job/web/revert", `{"JobID":"web","JobVersion":3,"EnforcePriorVersion":4}`,
	},
	"/v1/queue/policy":    {"/v1/queue/policy", ""},
	"/v1/jobs/stop-mine":  {"/v1/jobs/stop-mine", ""},
	"/v1/job/*job/adjust": {"/v1/job/web/adjust", `{"Priority":10,"TimeLimit":1,"StopGroup":"g"}`},
	"/v1/job/*job/stable": {"/v1/job/web/stable", `{"JobID":"web","JobVersion":0,"Stable":true}`},
	"/v1/job/*job/scale": {
		"/v1/job/web/scale", `{"Count":2,"Target":{"Group":"g"},"Message":"m","Error":false,"Meta":{"a":1}}`,
	},
	"/v1/job/*job/dispatch": {
		"/v1/job/web/dispatch", `{"JobID":"web","Payload":"aGk=","Meta":{"a":"b"},"Priority":3,"IdPrefixTemplate":"x"}`,
	},
	"/v1/job/*job/versions/:tag/tag": {
		"/v1/job/web/versions/good/tag", `{"Name":"good","Description":"d","Version":0}`,
	},
	"/v1/deployment/fail/:id": {"", ""},
	"/v1/deployment/pause/:id": {
		"/v1/deployment/pause/" + webDeployment, `{"DeploymentID":"x","Pause":true}`,
	},
	"/v1/deployment/promote/:id": {
		"/v1/deployment/promote/" + webDeployment, `{"DeploymentID":"x","All":false,"Groups":["g"]}`,
	},
	"/v1/deployment/unblock/:id": {"", ""},
	"/v1/deployment/allocation-health/:id": {
		"/v1/deployment/allocation-health/" + webDeployment,
		`{"DeploymentID":"x","HealthyAllocationIDs":["a"],"UnhealthyAllocationIDs":["b"]}`,
	},
	"/v1/allocation/:id/stop": {"", ""},
	"/v1/client/allocation/:id/restart": {
		"/v1/client/allocation/" + webAlloc + "/restart", `{"TaskName":"t","AllTasks":false}`,
	},
	"/v1/client/allocation/:id/signal": {
		"/v1/client/allocation/" + webAlloc + "/signal", `{"Task":"t","Signal":"SIGHUP"}`,
	},
	"/v1/volume/csi/:id": {
		"/v1/volume/csi/v",
		`{"Volumes":[{"ID":"v","PluginID":"p","ExternalID":"e","Secrets":{"k":"v"},"MountOptions":{"MountFlags":["ro"]},` +
			`"RequestedCapabilities":[{"AccessMode":"single-node-writer","AttachmentMode":"file-system"}]}]}`,
	},
	"/v1/volume/csi/:id/create": {
		"/v1/volume/csi/v/create",
		`{"Volumes":[{"ID":"v","RequestedCapacityMin":1,"RequestedTopologies":{"Required":[{"Segments":{"a":"b"}}]}}]}`,
	},
	"/v1/volume/host/create": {
		"",
		`{"Volume":{"Name":"v","NodePool":"default","Parameters":{"mode":"0700"},"RequestedCapacityMinBytes":1,` +
			`"Constraints":[{"LTarget":"${node.class}","RTarget":"a"}],"RequestedCapabilities":[{"AccessMode":""}]}}`,
	},
	"/v1/volume/host/register": {"", `{"Volume":{"ID":"v","Name":"v","NodeID":"` + gpuNode + `","HostPath":"/srv"}}`},
	"/v1/node/pools": {
		"",
		`{"Name":"gold","Description":"d","Meta":{"a":"b"},"NodeIdentityTTL":"1h",` +
			`"SchedulerConfiguration":{"SchedulerAlgorithm":"spread","MemoryOversubscriptionEnabled":false}}`,
	},
	"/v1/node/pool/:pool": {"/v1/node/pool/gold", `{"Name":"gold","Meta":{"a":"b"}}`},
	"/v1/node/:id/eligibility": {
		"/v1/node/" + gpuNode + "/eligibility", `{"NodeID":"` + gpuNode + `","Eligibility":"eligible"}`,
	},
	"/v1/node/:id/drain": {
		"/v1/node/" + gpuNode + "/drain",
		`{"NodeID":"` + gpuNode +
			`","DrainSpec":{"Deadline":3600000000000,"IgnoreSystemJobs":true},"MarkEligible":true,"Meta":{"a":"b"}}`,
	},
	"/v1/node/:id/devices": {
		"/v1/node/" + gpuNode + "/devices", `{"Device":"GPU-0","Order":"cordon","Move":false,"Reason":"r"}`,
	},
	"/v1/node/:id/interrupt": {
		"/v1/node/" + gpuNode + "/interrupt", `{"Deadline":60000000000,"Reason":"r"}`,
	},
	"/v1/node/:id/evaluate":                 {"", ""},
	"/v1/node/:id/purge":                    {"", ""},
	"/v1/agent/force-leave":                 {"", ""},
	"/v1/client/metadata":                   {"", `{"NodeID":"` + gpuNode + `","Meta":{"a":"b","c":null}}`},
	"/v1/agent/leave":                       {"", ""},
	"/v1/operator/raft/transfer-leadership": {"", ""},
	"/v1/operator/snapshot":                 {"", ""},
	"/v1/operator/scheduler/configuration": {
		"",
		`{"SchedulerAlgorithm":"spread","MemoryOversubscriptionEnabled":false,` +
			`"PreemptionConfig":{"BatchSchedulerEnabled":true}}`,
	},
	"/v1/operator/autopilot/configuration": {
		"",
		`{"CleanupDeadServers":true,"LastContactThreshold":"200ms","MaxTrailingLogs":250,"MinQuorum":3,` +
			`"ServerStabilizationTime":"10s"}`,
	},
	"/v1/operator/keyring/rotate": {"", ""},
	"/v1/var/*path": {
		"/v1/var/a", `{"Namespace":"default","Path":"a","Items":{"a":"b"},"Lock":{"ID":"x","TTL":"1h","LockDelay":"1s"}}`,
	},
	"/v1/system/gc":                  {"", ""},
	"/v1/system/reconcile/summaries": {"", ""},
	"/v1/search":                     {"", `{"Prefix":"w","Context":"jobs","Namespace":"default"}`},
	"/v1/search/fuzzy":               {"", `{"Text":"we","Context":"all","Namespace":"default"}`},
	"/v1/jobs/statuses":              {"", `{"Jobs":[{"ID":"web","Namespace":"default"}],"IncludeChildren":true}`},
	"/v1/acl/bootstrap":              {"", `{"BootstrapSecret":"no"}`},
	"/v1/acl/token/onetime":          {"", ""},
	"/v1/acl/token/onetime/exchange": {"", `{"OneTimeSecretID":"5ec2e700-0000-4000-8000-000000000009"}`},
	"/v1/acl/role":                   {"", roleBody},
	"/v1/acl/role/:id":               {"/v1/acl/role/" + someID, roleBody},
	"/v1/acl/auth-method":            {"", authMethodBody},
	"/v1/acl/auth-method/:name":      {"/v1/acl/auth-method/m", authMethodBody},
	"/v1/acl/binding-rule":           {"", bindingRuleBody},
	"/v1/acl/binding-rule/:id":       {"/v1/acl/binding-rule/" + someID, bindingRuleBody},
	"/v1/acl/login":                  {"", `{"AuthMethodName":"other","LoginToken":"a.b.c"}`},
	"/v1/acl/oidc/auth-url": {
		"", `{"AuthMethodName":"other","RedirectURI":"http://localhost/a","ClientNonce":"n"}`,
	},
	"/v1/acl/oidc/complete-auth": {
		"", `{"AuthMethodName":"other","RedirectURI":"http://localhost/a","ClientNonce":"n","State":"s","Code":"c"}`,
	},
	"/v1/acl/identity/client-introduction-token": {"", `{"TTL":60000000000,"NodeName":"n","NodePool":"default"}`},
	"/v1/acl/policy/:name": {
		"/v1/acl/policy/p", `{"Name":"p","Description":"d","Rules":"node { policy = \"read\" }",` +
			`"JobACL":{"Namespace":"default","JobID":"web"}}`,
	},
	"/v1/acl/token": {
		"", `{"Name":"n","Type":"client","Policies":["p"],"Global":false,"ExpirationTTL":"2h","Roles":[{"Name":"r"}]}`,
	},
	"/v1/acl/token/:accessor": {
		"/v1/acl/token/acce5500-0000-4000-8000-000000000001",
		`{"AccessorID":"acce5500-0000-4000-8000-000000000001","Name":"n","Type":"client","Policies":["p"]}`,
	},
	"/v1/namespaces": {
		"",
		`{"Name":"n","Description":"d","Quota":"","Meta":{"a":"b"},"Capabilities":{"EnabledTaskDrivers":["onnx"]},` +
			`"NodePoolConfiguration":{"Default":"gold","Allowed":["x"]}}`,
	},
	"/v1/namespace":       {"", `{"Name":"n"}`},
	"/v1/namespace/:name": {"/v1/namespace/n", `{"Name":"n"}`},
	"/v1/quota": {
		"",
		`{"Name":"q","Description":"d","Limits":[{"Region":"global","RegionLimit":{"CPU":100,"MemoryMB":100,` +
			`"Devices":[{"Name":"nvidia/gpu","Count":1,"Constraints":[{"LTarget":"a"}]}]}}]}`,
	},
	"/v1/quota/:name": {
		"/v1/quota/q", `{"Name":"q","Limits":[{"Region":"global","RegionLimit":{"CPU":100}}]}`,
	},
	"/v1/operator/recovery/promote":  {"", `{"OldSiteStopped":true,"AcceptLoss":false}`},
	"/v1/operator/blobs/owner":       {"", ""},
	"/v1/intro-tokens":               {"", `{"Role":"node","NodeName":"n","Replace":true,"TTL":"1h","Uses":2}`},
	"/v1/models/:model":              {"", ""},
	"/v1/models/:model/namespaces":   {"/v1/models/fashion/namespaces", `{"Namespace":"default","Allowed":["n"]}`},
	"/v1/models/:model/retention":    {"/v1/models/fashion/retention", `{"Versions":5,"Age":1}`},
	"/v1/models/:model/alias/:alias": {"/v1/models/fashion/alias/good", `{"Version":1}`},
	"/v1/job/*job/periodic/force":    {"", ""},

	"/v1/planner/check":  {"", `{"Run":{"Command":["a"],"Data":[{"Name":"d"}],"Sweep":[]},"Resources":{"GPUs":1}}`},
	"/v1/planner/print":  {"", `{"Batch":{"Model":"fashion","Input":"s3://b/p","Workers":2}}`},
	"/v1/planner/submit": {"", `{"Deploy":{"Model":"fashion","Replicas":"1"},"Queue":true}`},

	"/v1/models/:model/versions/:version/evaluations": {
		"/v1/models/fashion/versions/1/evaluations",
		`{"Data":"s3://b/p","Settings":{"Split":"val"},"Optimize":{"Recipes":[]}}`,
	},
	"/v1/models/:model/alias/:alias/requirement": {
		"/v1/models/fashion/alias/good/requirement", `{"Version":1,"JobID":"j","Min":0.5}`,
	},

	"/v1/models/:model/versions/:version/urls": {"/v1/models/fashion/versions/1/urls", `{"TTL":60000000000}`},
	"/v1/models/:model/uploads":                {"/v1/models/folder/uploads", folderBody},
	"/v1/models/:model/uploads/:digest":        {"", ""},
	"/v1/models/:model/stored":                 {"/v1/models/folder/stored", `{"Location":"job/a/b"}`},
	"/v1/models/:model/folder":                 {"/v1/models/folder/folder", folderBody},
}

// TestHostileJSON sends bad input to every route that reads JSON: invalid syntax, the wrong type, and valid bodies
// with one value replaced. None of it may cause an internal error.
func TestHostileJSON(t *testing.T) {
	parsed, _, err := jobspec.Parse("full.nomad.hcl", []byte(fullJob), jobspec.ParseOptions{})
	if err != nil {
		t.Fatal(err)
	}
	job, err := json.Marshal(parsed)
	if err != nil {
		t.Fatal(err)
	}
	g := newACLServer(t)
	manager := g.managementToken()
	for _, r := range api.Routes() {
		if r.Method != "PUT" {
			continue
		}
		route, ok := writeRoutes[r.Pattern]
		if !ok {
			res := g.request("PUT", strings.NewReplacer(":", "", "*", "").Replace(r.Pattern), "{}", manager)
			if res.status != 501 {
				t.Errorf("route %s is missing from writeRoutes", r.Pattern)
			}
			continue
		}
		if route.body == "" {
			continue // the route takes no JSON body
		}
		path := route.path
		if path == "" {
			path = r.Pattern
		}
		t.Run(strings.ReplaceAll(r.Pattern, "/", " "), func(t *testing.T) {
			for _, body := range []string{
				`[]`, `[null]`, `"text"`, `12`, `1e999`, `true`, `{`, `{"a":}`, `{}}`, `nul`, `{"a":"`,
				strings.Repeat(`{"a":`, 200),
			} {
				if res := g.request("PUT", path, body, manager); res.status < 400 || res.status >= 500 {
					t.Errorf("%s: %d %s", body, res.status, res.body)
				}
			}
			good := strings.NewReplacer("JOB", string(job), "SMALL", smallJob).Replace(route.body)
			for body := range mutations(t, good) {
				res := g.request("PUT", path, body, manager)
				code := res.header.Get("X-Rxvision-Code")
				if res.status >= 500 && (code == "internal" || code == "") { // Nomad also uses 500 for some rejections
					t.Errorf("%.300s: %d %s", body, res.status, res.body)
				}
			}
		})
	}
}

// mutations yields variants of a JSON document, each with one value replaced.
func mutations(t *testing.T, good string) iter.Seq[string] {
	t.Helper()
	var root any
	if err := json.Unmarshal([]byte(good), &root); err != nil {
		t.Fatalf("%s: %v", good, err)
	}
	hostile := []string{
		`null`, `[null]`, `{"a":null}`, `{}`, `"\u0000"`, `-1`, `1e30`, `99999999999999999999`, `true`,
		`{"a":{},"a":[null]}`,
	}
	const here = "HERE"
	return func(yield func(string) bool) {
		var walk func(v any) bool // returns false to stop
		replace := func(old any, put func(any)) bool {
			put(here)
			text, err := json.Marshal(root)
			put(old)
			if err != nil {
				t.Fatal(err)
			}
			for _, h := range hostile {
				if !yield(strings.Replace(string(text), strconv.Quote(here), h, 1)) {
					return false
				}
			}
			return walk(old)
		}
		walk = func(v any) bool {
			switch v := v.(type) {
			case map[string]any:
				for _, key := range slices.Sorted(maps.Keys(v)) {
					if !replace(v[key], func(to any) { v[key] = to }) {
						return false
					}
				}
			case []any:
				for i := range v {
					if !replace(v[i], func(to any) { v[i] = to }) {
						return false
					}
				}
			}
			return true
		}
		walk(root)
	}
}

const smallJob = `{"ID":"full","Name":"full","TaskGroups":[{"Name":"g","Count":1,` +
	`"Tasks":[{"Name":"t","Driver":"raw_exec","Config":{"command":"true"}}]}]}`

// fullJob has every kind of block, supported or not.
const fullJob = `
job "full" {
  datacenters = ["dc1"]
  meta { a = "b" }
  constraint {
    attribute = "${attr.kernel.name}"
    value     = "linux"
  }
  affinity {
    attribute = "${node.class}"
    value     = "x"
    weight    = 50
  }
  spread {
    attribute = "${node.datacenter}"
    target "dc1" { percent = 100 }
  }
  update {
    max_parallel = 1
    canary       = 1
  }
  periodic { crons = ["0 1 * * *"] }
  parameterized { payload = "optional" }
  multiregion {
    region "global" { count = 1 }
  }
  group "g" {
    count = 2
    network {
      mode = "host"
      port "http" { to = 80 }
      dns { servers = ["127.0.0.1"] }
    }
    service {
      name = "s"
      port = "http"
      tags = ["a"]
      check {
        type     = "http"
        path     = "/"
        interval = "10s"
        timeout  = "2s"
        header { A = ["b"] }
        check_restart { limit = 3 }
      }
      connect {
        sidecar_service {}
      }
    }
    scaling {
      min = 1
      max = 3
      policy {
        check "c" {
          query = "q"
          strategy "target-value" { target = 1 }
        }
      }
    }
    volume "v" {
      type   = "host"
      source = "v"
    }
    restart { attempts = 1 }
    reschedule { unlimited = true }
    migrate { max_parallel = 1 }
    disconnect { lost_after = "1h" }
    ephemeral_disk { size = 100 }
    task "t" {
      driver = "onnx"
      config {
        model         = "fashion"
        model_warmup  = [{ name = "w", inputs = { x = { dims = [1, 2] } } }]
        instance_group = [{ count = 1, kind = "KIND_CPU" }]
      }
      env { A = "b" }
      lifecycle { hook = "prestart" }
      artifact { source = "http://127.0.0.1/x" }
      template {
        data        = "x"
        destination = "local/x"
        wait { min = "1s" }
      }
      resources {
        cpu    = 100
        memory = 100
        device "nvidia/gpu" {
          count = 1
          constraint {
            attribute = "${device.attr.memory}"
            operator  = ">="
            value     = "1 GiB"
          }
        }
      }
      logs { max_files = 1 }
      vault { role = "r" }
      identity { env = true }
      volume_mount {
        volume      = "v"
        destination = "/v"
      }
      dispatch_payload { file = "f" }
      kill_timeout = "5s"
    }
  }
}
`

// Bodies that several entries of writeRoutes share.
const (
	someID   = "401e0000-0000-4000-8000-000000000001"
	roleBody = `{"Name":"r","Description":"d","Policies":[{"Name":"p"}]}`

	authMethodBody = `{"Name":"m","Type":"JWT","TokenLocality":"local","MaxTokenTTL":"1h","Default":false,` +
		`"Config":{"JWKSURL":"https://localhost/keys","BoundAudiences":["a"],"ClockSkewLeeway":"1s",` +
		`"ClaimMappings":{"a":"b"}}}`
	bindingRuleBody = `{"AuthMethod":"m","Selector":"value.b == c","BindType":"role","BindName":"r"}`
)
