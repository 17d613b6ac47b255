package main

import "github.com/grafana/grafana-foundation-sdk/go/units"

const allModels = `model!=""`

var region = board{
	name: "region", title: "Region",
	description: "Is the region healthy? If not, is the cause in the models, the queue, the servers or what they use?",
	rows: []row{
		{"Status", []line{
			{
				stat{
					title: "Leader", help: "Without a leader the region accepts no changes. Models keep answering.",
					limits: wantSome, states: []string{"None", "Elected"},
					expr: "max(rxvision_raft_leader)",
				},
				stat{
					title: "Spare servers", help: "Servers that can still fail without the loss of the quorum.",
					limits: wantSome,
					expr:   "min(rxvision_raft_failure_tolerance)",
				},
				stat{
					title: "Targets down", help: "Servers, agents and gateways that Prometheus cannot scrape.",
					limits: wantZero,
					expr:   `sum(1 - up{job=~"rxvision-(server|agent|gateway)"})`,
				},
				stat{
					title: "Silent nodes", help: "Nodes that are down or disconnected, until they are garbage collected.",
					limits: wantZero, opens: "node",
					expr: "sum(" + leader(`rxvision_nodes{status=~"down|disconnected"}`) + ")",
				},
				stat{
					title: "Unhealthy GPUs", help: "GPUs that a fault has taken out of service.",
					limits: wantZero, opens: "node",
					expr: "sum(" + leader(`rxvision_gpus{state="unhealthy"}`) + ")",
				},
				stat{
					title: "Failed inferences", help: "Share of inferences with a status of 500 or more, at the gateways.",
					unit: units.PercentUnit, limits: errorLimits, opens: "model",
					expr: errorRatio("", allModels),
				},
				stat{
					title: "Waiting allocations", help: "Allocations that wait for a node.",
					opens: "tenants",
					expr:  "sum(" + leader("rxvision_queue_allocations") + ")",
				},
				stat{
					title: "Backup lag", help: "Age of the oldest change that the backup lacks.",
					unit: units.Seconds, limits: lagLimits, opens: "recovery",
					expr: "max(rxvision_recovery_lag_seconds)",
				},
			},
			{
				graph{
					title: "Firing alerts", help: "The alert that began first is usually closest to the cause.",
					stacked: true,
					queries: []query{
						{"{{alertname}}", `count by (alertname) (ALERTS{alertname=~"Rxvision.*", alertstate="firing"})`},
					},
				},
				table{
					title: "Processes", help: "Every process that Prometheus scrapes. Those that do not answer come first.",
					labels: []string{"job", "instance"}, ascending: true,
					columns: []column{{
						title: "State", limits: wantSome, states: []string{"Down", "Up"},
						expr: maxBy("job, instance", `up{job=~"rxvision-.*"}`),
					}},
				},
			},
		}},
		{"Models", []line{{
			graph{
				title: "Inferences by status", help: "Responses of all gateways, including those for unknown models.",
				unit: units.RequestsPerSecond, stacked: true,
				queries: []query{{"{{code}}", sumBy("code", rate("rxvision_gateway_requests_total{"+inference+"}"))}},
			},
			table{
				title: "Models", help: "Models that have been called. Those that fail most often come first.",
				labels: []string{"model"},
				columns: []column{
					{title: "Failed", unit: units.PercentUnit, limits: errorLimits, expr: errorRatio("model", allModels)},
					{
						title: "Requests", unit: units.RequestsPerSecond,
						expr: sumBy("model", rate("rxvision_gateway_requests_total{"+allModels+", "+inference+"}")),
					},
					{
						title: "p99", unit: units.Seconds,
						expr: quantile("0.99", "model, le",
							"rxvision_gateway_request_duration_seconds_bucket{"+allModels+", "+inference+"}"),
					},
				},
			},
		}}},
		{"Capacity and work", []line{
			{
				graph{
					title: "Nodes", help: "Only ready nodes take new allocations.", stacked: true,
					queries: []query{{"{{status}}", sumBy("status", leader("rxvision_nodes"))}},
				},
				graph{
					title: "GPUs", help: "The states add up to all GPUs. Only free ones can take waiting work.", stacked: true,
					queries: []query{{"{{state}}", sumBy("state", leader("rxvision_gpus"))}},
				},
				graph{
					title: "Silent nodes by name", help: "Time since a node was marked down or disconnected.",
					unit:    units.Seconds,
					queries: []query{{"{{node}}", worst(maxBy("node", "rxvision_node_silent_seconds"))}},
				},
			},
			{
				graph{
					title: "Waiting jobs", help: "Why jobs wait. The tenants dashboard names them.", stacked: true,
					queries: []query{{"{{cause}}", sumBy("cause", leader("rxvision_queue_jobs"))}},
				},
				graph{
					title: "Evaluations", help: "A growing number of ready evaluations means that the scheduler is behind.",
					queries: []query{{"{{state}}", maxBy("state", "rxvision_scheduler_evaluations")}},
				},
				graph{
					title: "Placements and stops", help: "Many of both, with no new work, mean that allocations keep failing.",
					unit: units.OpsPerSecond,
					queries: []query{
						{"placed", "sum(" + rate("rxvision_scheduler_placements_total") + ")"},
						{"stopped", "sum(" + rate("rxvision_scheduler_stops_total") + ")"},
					},
				},
			},
		}},
		{"Servers", []line{
			{
				graph{
					title: "Leadership", help: "1 for the leader. Frequent changes point to a slow disk or network.",
					queries: []query{{"{{name}}", maxBy("name", named("rxvision_raft_leader"))}},
				},
				graph{
					title: "Healthy servers", help: "1 while a server responds to the leader and keeps up with the log.",
					stacked: true,
					queries: []query{{"{{peer}}", maxBy("peer", "rxvision_raft_peer_healthy")}},
				},
				graph{
					title: "Log sync time", help: "99th percentile of the time to write and sync the log. Every write waits for it.",
					unit: units.Seconds, limits: syncLimits,
					queries: []query{
						{"{{name}}", named(quantile("0.99", "instance, le", "rxvision_raftstore_append_seconds_bucket"))},
					},
				},
			},
			{
				graph{
					title: "API requests by status", help: "A server counts a forwarded request, and so does the leader.",
					unit: units.RequestsPerSecond, stacked: true,
					queries: []query{{"{{code}}", sumBy("code", rate("rxvision_http_requests_total"))}},
				},
				graph{
					title: "Slowest API routes", help: "99th percentile, without blocking queries and streams.",
					unit: units.Seconds,
					queries: []query{
						{"{{route}}", worst(quantile("0.99", "route, le", "rxvision_http_request_seconds_bucket") + " > 0")},
					},
				},
				graph{
					title: "Server memory", help: "Resident memory, which grows with the state.", unit: units.BytesIEC,
					queries: []query{{"{{name}}", maxBy("name", named(`process_resident_memory_bytes{job="rxvision-server"}`))}},
				},
			},
		}},
		{"Disks, certificates and Vault", []line{{
			graph{
				title: "Fullest disks", help: "Used share of the file systems that hold the data directories.",
				unit: units.PercentUnit, limits: diskLimits,
				queries: []query{{"{{component}} {{name}}", worst(named(diskUsed))}},
			},
			table{
				title: "Certificates", help: "The 20 that expire first. Agents and gateways renew their own.",
				labels: []string{"component", "name", "use", "certificate"}, ascending: true,
				columns: []column{{
					title: "Expires in", unit: units.Seconds,
					expr: "bottomk(20, " +
						maxBy("component, name, use, certificate", named("rxvision_tls_certificate_expiry_seconds")) + ")",
				}},
			},
			graph{
				title: "Vault", help: "Processes by the state in which they see Vault. Empty in a region without Vault.",
				stacked: true,
				queries: []query{{"{{state}}", sumBy("state", "rxvision_vault_state")}},
			},
		}}},
	},
}
