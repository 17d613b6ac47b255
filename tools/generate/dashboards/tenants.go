package main

import "github.com/grafana/grafana-foundation-sdk/go/units"

const namespaces = `namespace=~"$namespace"`

// ofTenants selects a leader's gauge for the selected namespaces.
func ofTenants(name string) string { return leader(name + "{" + namespaces + "}") }

// withLabel is like ofTenants, but adds a label matcher.
func withLabel(name, matcher string) string {
	return leader(name + "{" + namespaces + ", " + matcher + "}")
}

// gpus returns the mean number of GPUs in a state, by the given labels. The counters advance only every 30 seconds, so
// a shorter window would make the result jump.
func gpus(labels, state string) string {
	return sumBy(labels, "rate(rxvision_gpu_"+state+"_seconds_total{"+namespaces+"}[5m])")
}

// gpuHours returns each job's GPU hours in a state, within the dashboard's time range.
func gpuHours(state string) string {
	return sumBy("namespace, job, model",
		"increase(rxvision_gpu_"+state+"_seconds_total{"+namespaces+"}[$__range])") + " / 3600"
}

var (
	quotaUsed   = ofTenants("rxvision_quota_used") + " / (" + ofTenants("rxvision_quota_limit") + " > 0)"
	quotaLimits = above(0.9, 1)
	waitLimits  = above(600, 3600)
	quotaLabels = "namespace, quota, resource"
)

var tenants = board{
	name: "tenants", title: "Tenants",
	description: "Whose jobs wait or fail, and why? Who holds the GPUs, and who leaves them idle?",
	variables:   []variable{{"namespace", "Namespace", "rxvision_jobs"}},
	rows: []row{
		{"Status", []line{{
			stat{
				title: "Running jobs", help: "Jobs with the status running.",
				expr: "sum(" + withLabel("rxvision_jobs", `status="running"`) + ")",
			},
			stat{
				title: "Waiting jobs", help: "Jobs that wait for any reason, including a hold.", limits: above(100, 500),
				expr: "sum(" + ofTenants("rxvision_queue_jobs") + ")",
			},
			stat{
				title: "Longest wait", help: "Age of the oldest waiting job.", empty: "None",
				unit: units.Seconds, limits: waitLimits,
				expr: "max(" + ofTenants("rxvision_queue_age_seconds") + ")",
			},
			stat{
				title: "Fullest quota", help: "Highest used share of any limit. Borrowing can take it above 100%.",
				unit: units.PercentUnit, limits: quotaLimits, empty: "No quota",
				expr: "max(" + quotaUsed + ")",
			},
			stat{
				title: "Failed deployments", help: "Failed deployments of current job versions.", limits: wantZero,
				expr: "sum(" + withLabel("rxvision_deployments", `state="failed"`) +
					" or 0 * " + ofTenants("rxvision_deployments") + ")",
			},
			stat{
				title: "Idle GPU time", help: "Share of the requested GPU time of the last five minutes that was idle.",
				unit: units.PercentUnit,
				expr: gpus("", "idle") + " / " + gpus("", "requested"),
			},
		}}},
		{"Who waits, and why?", []line{
			{
				table{
					title: "Oldest waiting jobs", help: "Up to five jobs for each namespace and cause.",
					labels: []string{"namespace", "job", "node_pool", "cause"},
					columns: []column{{
						title: "Waiting for", unit: units.Seconds, limits: waitLimits,
						expr: maxBy("namespace, job, node_pool, cause", ofTenants("rxvision_queue_age_seconds")),
					}},
				},
				table{
					title: "Quotas", help: "CPU is in MHz and memory in MiB. Namespaces that share a quota show the same values.",
					labels: []string{"namespace", "quota", "resource"},
					columns: []column{
						{title: "Used share", unit: units.PercentUnit, limits: quotaLimits, expr: maxBy(quotaLabels, quotaUsed)},
						{title: "Used", expr: maxBy(quotaLabels, ofTenants("rxvision_quota_used"))},
						{title: "Limit", expr: maxBy(quotaLabels, ofTenants("rxvision_quota_limit"))},
					},
				},
			},
			{
				graph{
					title: "Waiting jobs by namespace", help: "A steep rise shows which tenant floods the queue.",
					queries: []query{{"{{namespace}}", worst(sumBy("namespace", ofTenants("rxvision_queue_jobs")))}},
				},
				graph{
					title: "Waiting jobs by cause", help: "More nodes help only with the causes capacity and gang.",
					stacked: true,
					queries: []query{{"{{cause}}", sumBy("cause", ofTenants("rxvision_queue_jobs"))}},
				},
				graph{
					title: "Quota usage", help: "Used share of the fullest limits.", unit: units.PercentUnit, limits: quotaLimits,
					queries: []query{{"{{namespace}} {{resource}}", worst(maxBy("namespace, resource", quotaUsed))}},
				},
			},
		}},
		{"What fails?", []line{{
			table{
				title: "Unfinished deployments", help: "Time since a deployment last made progress.",
				labels: []string{"namespace", "job", "state"},
				columns: []column{{
					title: "Unchanged for", unit: units.Seconds, limits: above(600, 1800),
					expr: maxBy("namespace, job, state", ofTenants("rxvision_deployment_wait_seconds")),
				}},
			},
			table{
				title: "Failing tasks", help: "Failures of each task's worst replica in the last ten minutes.",
				labels: []string{"namespace", "job", "task"},
				columns: []column{{
					title: "Failures", limits: above(1, 3),
					expr: maxBy("namespace, job, task", ofTenants("rxvision_task_recent_failures")),
				}},
			},
			graph{
				title: "Allocations", help: "Failed and lost allocations count until they are garbage collected.",
				stacked: true,
				queries: []query{{"{{status}}", sumBy("status", withLabel("rxvision_allocations", `status!="complete"`))}},
			},
		}}},
		{"Who holds the GPUs?", []line{
			{
				graph{
					title: "GPUs by namespace", help: "GPUs that allocations hold, as a mean over five minutes.", stacked: true,
					queries: []query{{"{{namespace}}", gpus("namespace", "requested")}},
				},
				graph{
					title: "Used and idle GPUs", help: "The three add up to the GPUs that allocations hold.", stacked: true,
					queries: []query{
						{"used", gpus("", "used")}, {"idle", gpus("", "idle")}, {"unmeasured", gpus("", "unmeasured")},
					},
				},
			},
			{table{
				title:  "GPU hours by job",
				help:   "Estimates for the dashboard's time range. For billing, use the monthly report.",
				labels: []string{"namespace", "job", "model"},
				columns: []column{
					{title: "Idle", expr: gpuHours("idle")},
					{title: "Used", expr: gpuHours("used")},
					{title: "Requested", expr: gpuHours("requested")},
				},
			}},
		}},
	},
}
