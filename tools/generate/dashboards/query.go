package main

import "fmt"

// inference matches the gateway's calls that run a model, as the objectives in monitoring/rules/models.yml do.
const inference = `call=~"infer|classify|predict|chat|completions|responses|embeddings"`

// rate returns the rate of a counter, over a window that Grafana adapts to the zoom level.
func rate(selector string) string { return "rate(" + selector + "[$__rate_interval])" }

// sumBy adds up the series that have the same values for the given labels.
func sumBy(labels, expr string) string {
	if labels == "" {
		return "sum(" + expr + ")"
	}
	return fmt.Sprintf("sum by (%s) (%s)", labels, expr)
}

// maxBy returns the largest of the series that have the same values for the given labels.
func maxBy(labels, expr string) string { return fmt.Sprintf("max by (%s) (%s)", labels, expr) }

// leader selects a gauge that only the leader reports. Right after an election, Prometheus can have it from two
// servers, and a plain sum would count everything twice.
func leader(selector string) string { return "max without (instance) (" + selector + ")" }

// quantile returns a quantile of a histogram's buckets. The labels must include le.
func quantile(q, labels, buckets string) string {
	return fmt.Sprintf("histogram_quantile(%s, %s)", q, sumBy(labels, rate(buckets)))
}

// worst keeps the ten series with the highest values at each time, so that a large region's graphs stay readable.
func worst(expr string) string { return "topk(10, " + expr + ")" }

// named adds the labels component and name of the process that reports expr.
func named(expr string) string {
	return "(" + expr + ") * on (instance) group_left (component, name) topk by (instance) (1, rxvision_process_info)"
}

// onNodes adds the label node to an agent's metric, and keeps only the selected nodes.
func onNodes(expr string) string {
	return "(" + expr + `) * on (instance) group_left (node)
		topk by (instance) (1, rxvision_agent_info{node_pool=~"$node_pool", node=~"$node"})`
}

// errorRatio returns the share of inferences that failed with a status of 500 or more, by the given labels. A status
// has no series before its first response, so no errors must become 0 explicitly.
func errorRatio(labels, models string) string {
	all := sumBy(labels, rate("rxvision_gateway_requests_total{"+models+", "+inference+"}"))
	failed := sumBy(labels, rate("rxvision_gateway_requests_total{"+models+", "+inference+`, code=~"5.."}`))
	return fmt.Sprintf("(%s or 0 * %s) / %[2]s", failed, all)
}

const diskUsed = "1 - rxvision_disk_free_bytes / rxvision_disk_size_bytes"

// Limits that several dashboards share. Red is where an alert in monitoring/rules fires.
var (
	errorLimits = above(0.001, 0.0144) // the default budget, and the burn rate that pages
	lagLimits   = above(10, 30)
	syncLimits  = above(0.1, 0.5)
	diskLimits  = above(0.8, 0.95)
)
