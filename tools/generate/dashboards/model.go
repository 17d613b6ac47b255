package main

import "github.com/grafana/grafana-foundation-sdk/go/units"

const (
	models        = `model=~"$model"`
	features      = "rxvision_gateway_feature_"
	modelRequests = "rxvision_gateway_requests_total{" + models + ", " + inference + "}"
	modelBuckets  = "rxvision_gateway_request_duration_seconds_bucket{" + models + ", " + inference + "}"
)

var burnLimits = above(6, 14.4)

// ofModels selects a metric of the selected models.
func ofModels(name string) string { return name + "{" + models + "}" }

// mean returns the mean of a worker's histogram by the given labels.
func mean(labels, histogram string) string {
	return sumBy(labels, rate(ofModels(histogram+"_sum"))) + " / " + sumBy(labels, rate(ofModels(histogram+"_count")))
}

func burnRate(window, objective string) string {
	return "model_objective:rxvision_budget_burn:ratio" + window + "{" + models + `, objective="` + objective + `"}`
}

func burnGraph(title, objective string) graph {
	return graph{
		title:  title,
		help:   "At 1, the budget lasts exactly 30 days. The alert fires when a short and a long window are both high.",
		limits: burnLimits,
		queries: []query{
			{"{{model}}, 5 minutes", worst(burnRate("5m", objective))},
			{"{{model}}, 1 hour", worst(burnRate("1h", objective))},
			{"{{model}}, 6 hours", worst(burnRate("6h", objective))},
		},
	}
}

var model = board{
	name: "model", title: "Model",
	description: "Do clients see errors or delays? Is the cause the load, one replica or a new version?",
	variables:   []variable{{"model", "Model", "rxvision_gateway_requests_total"}},
	rows: []row{
		{"Status", []line{{
			stat{
				title: "Inferences", help: "Responses of all gateways.", unit: units.RequestsPerSecond,
				expr: "sum(" + rate(modelRequests) + ")",
			},
			stat{
				title: "Failed", help: "Share of inferences with a status of 500 or more.",
				unit: units.PercentUnit, limits: errorLimits,
				expr: errorRatio("", models),
			},
			stat{
				title: "p99 latency", help: "From the request's headers to the last byte of the response, at the gateways.",
				unit: units.Seconds,
				expr: quantile("0.99", "le", modelBuckets),
			},
			stat{
				title: "Error budget burn", help: "The worst model's burn rate in the last five minutes.", limits: burnLimits,
				expr: "max(" + burnRate("5m", "errors") + ")",
			},
			stat{
				title: "Latency budget burn", help: "The worst model's burn rate in the last five minutes.", limits: burnLimits,
				expr: "max(" + burnRate("5m", "latency") + ")",
			},
			stat{
				title: "Ready replicas", help: "Replicas that can answer. A model that has scaled to zero has none.",
				limits: wantSome,
				expr: "sum(" + ofModels("rxvision_agent_model_ready") + " or 0 * " +
					ofModels("rxvision_gateway_requests_total") + ")",
			},
		}}},
		{"What clients see", []line{
			{
				graph{
					title: "Inferences by status",
					help:  "4xx is the client's fault or a rate limit. 503 and 504 mean that no replica answered in time.",
					unit:  units.RequestsPerSecond, stacked: true,
					queries: []query{{"{{code}}", sumBy("code", rate(modelRequests))}},
				},
				graph{
					title: "Latency", help: "Percentiles at the gateways. Each bucket is twice as wide as the last.",
					unit: units.Seconds,
					queries: []query{
						{"p50", quantile("0.5", "le", modelBuckets)},
						{"p90", quantile("0.9", "le", modelBuckets)},
						{"p99", quantile("0.99", "le", modelBuckets)},
					},
				},
			},
			{burnGraph("Error budget burn rate", "errors"), burnGraph("Latency budget burn rate", "latency")},
		}},
		{"Is it the load?", []line{
			{
				graph{
					title: "Time by stage",
					help:  "Mean time of a request in the workers. If the stage queue dominates, add replicas.",
					unit:  units.Seconds, stacked: true,
					queries: []query{{"{{stage}}", mean("stage", "rxvision_inference_stage_duration_seconds")}},
				},
				graph{
					title: "Open requests", help: "Requests that the workers have queued or are running.",
					queries: []query{
						{"queued", "sum(" + ofModels("nv_inference_pending_request_count") + ")"},
						{"running", "sum(" + ofModels("rxvision_inference_running_request_count") + ")"},
					},
				},
			},
			{
				graph{
					title: "Failures in workers",
					help:  "REJECTED: the queue was full. CANCELED: the client left. BACKEND: the model failed. OTHER: bad input.",
					unit:  units.RequestsPerSecond, stacked: true,
					queries: []query{{"{{reason}}", sumBy("reason", rate(ofModels("nv_inference_request_failure")))}},
				},
				graph{
					title: "Batch size", help: "Mean rows per run. At the model's maximum, batching cannot absorb more load.",
					queries: []query{{"{{model}}", worst(mean("model", "rxvision_inference_batch_size"))}},
				},
			},
		}},
		{"Is it one replica?", []line{
			{table{
				title: "Replicas", help: "The slowest come first. Click a node to see its GPUs.",
				labels: []string{"model", "version", "namespace", "job", "alloc", "node"},
				columns: []column{
					{
						title: "Mean time", unit: units.Microseconds,
						expr: byReplica(rate(ofModels("nv_inference_request_duration_us"))) + " / " +
							byReplica(rate(ofModels("nv_inference_request_success"))),
					},
					{
						title: "Answered", unit: units.RequestsPerSecond,
						expr: byReplica(rate(ofModels("nv_inference_request_success"))),
					},
					{
						title: "Failed", unit: units.RequestsPerSecond,
						expr: byReplica(rate(ofModels("nv_inference_request_failure"))),
					},
					{title: "Queued", expr: byReplica(ofModels("nv_inference_pending_request_count"))},
				},
			}},
			{
				graph{
					title: "Ready replicas by version", help: "A change here shows when a rollout or the autoscaler acted.",
					stacked: true,
					queries: []query{{"{{model}}:{{version}}", sumBy("model, version", ofModels("rxvision_agent_model_ready"))}},
				},
				graph{
					title: "Execution providers", help: "Replicas by provider. One that falls back to the CPU is much slower.",
					stacked: true,
					queries: []query{{"{{provider}}", sumBy("provider", ofModels("rxvision_inference_provider_info"))}},
				},
			},
		}},
		{"Is it a new version?", []line{{
			graph{
				title: "Canary requests", help: "Live requests that canaries served. Empty before the first rollout.",
				unit: units.RequestsPerSecond, stacked: true,
				queries: []query{byOutcome("rxvision_gateway_canary_requests_total")},
			},
			graph{
				title: "Shadow requests", help: "Canaries' answers to copied requests, compared with the old version's.",
				unit: units.RequestsPerSecond, stacked: true,
				queries: []query{byOutcome("rxvision_gateway_shadow_requests_total")},
			},
		}}},
		{"Is it the features? (all models)", []line{
			{
				graph{
					title: "Reads of features", help: "Reads of all Feast projects, for models and for other clients.",
					unit:    units.RequestsPerSecond,
					queries: []query{{"{{project}} {{result}}", sumBy("project, result", rate(features+"reads_total"))}},
				},
				graph{
					title: "Time since materialization", help: "The ten views that were materialized longest ago.",
					unit: units.Seconds,
					queries: []query{{
						"{{project}}/{{view}}",
						worst("time() - " + maxBy("project, view", features+"materialized_timestamp_seconds")),
					}},
				},
			},
			{
				graph{
					title: "Missing values", help: "Share of each view's values that were null, unknown or expired.",
					unit: units.PercentUnit,
					queries: []query{{
						"{{project}}/{{view}} {{status}}",
						worst(sumBy("project, view, status", rate(features+`values_total{status!="present"}`)) +
							" / ignoring (status) group_left () " + sumBy("project, view", rate(features+"values_total"))),
					}},
				},
				graph{
					title: "Skew", help: "Share of recorded values that differ from training's, in the skew job's last report.",
					unit: units.PercentUnit,
					queries: []query{{
						"{{project}}/{{feature}}",
						worst(sumBy("project, feature", features+`skew_values{outcome="different"}`) + " / " +
							sumBy("project, feature", features+"skew_values")),
					}},
				},
			},
		}},
	},
}

func byReplica(expr string) string {
	return sumBy("model, version, namespace, job, alloc, node",
		expr+" * on (instance) group_left (node) topk by (instance) (1, rxvision_agent_info)")
}

func byOutcome(name string) query {
	return query{"{{model}}:{{version}} {{outcome}}", sumBy("model, version, outcome", rate(ofModels(name))) + " > 0"}
}
