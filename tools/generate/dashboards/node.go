package main

import "github.com/grafana/grafana-foundation-sdk/go/units"

const (
	gpuMemoryUsed = "rxvision_gpu_memory_used_bytes / rxvision_gpu_memory_total_bytes"
	memoryUsed    = "nv_cpu_memory_used_bytes / nv_cpu_memory_total_bytes"
)

var temperatureLimits = above(80, 87)

func byNode(expr string) string { return maxBy("node", onNodes(expr)) }
func byGPU(expr string) string  { return maxBy("node, device", onNodes(expr)) }

func nodeQuery(expr string) []query { return []query{{"{{node}}", worst(byNode(expr))}} }
func gpuQuery(expr string) []query  { return []query{{"{{node}} {{device}}", worst(byGPU(expr))}} }

var node = board{
	name: "node", title: "Node and GPU",
	description: "Which node or GPU is broken, hot or full, and what runs on it? Graphs show the ten highest series.",
	variables: []variable{
		{"node_pool", "Node pool", "rxvision_agent_info"},
		{"node", "Node", `rxvision_agent_info{node_pool=~"$node_pool"}`},
	},
	rows: []row{
		{"Status", []line{
			{
				stat{
					title: "Connected agents", help: "Agents that Prometheus can scrape and that are attached to a server.",
					limits: wantSome,
					expr:   "sum(" + onNodes("rxvision_agent_connected") + ")",
				},
				stat{
					title: "Unhealthy GPUs", help: "GPUs that a fault has taken out of service.", limits: wantZero,
					expr: "sum(" + onNodes("1 - rxvision_gpu_healthy") + ")",
				},
				stat{
					title: "GPU utilization", help: "Mean share of time in which a kernel was running.", unit: units.PercentUnit,
					expr: "avg(" + onNodes("rxvision_gpu_utilization_ratio") + ")",
				},
				stat{
					title: "Hottest GPU", help: "A hot GPU lowers its clock rate.", unit: units.Celsius, limits: temperatureLimits,
					expr: "max(" + onNodes("rxvision_gpu_temperature_celsius") + ")",
				},
				stat{
					title: "Fullest disk", help: "Used share of the file system that holds an agent's data directory.",
					unit: units.PercentUnit, limits: diskLimits,
					expr: "max(" + onNodes(diskUsed) + ")",
				},
				stat{
					title: "Running allocations", help: "Allocations that the agents report as running.",
					expr: "sum(" + onNodes(`rxvision_agent_allocations{status="running"}`) + ")",
				},
			},
			{
				table{
					title: "Nodes", help: "Agents that Prometheus can scrape. The region dashboard names the silent nodes.",
					labels: []string{"node"}, ascending: true,
					columns: []column{
						{
							title: "Connected", limits: wantSome, states: []string{"No", "Yes"},
							expr: byNode("rxvision_agent_connected"),
						},
						{title: "Allocations", expr: byNode(`rxvision_agent_allocations{status="running"}`)},
						{title: "CPU", unit: units.PercentUnit, expr: byNode("nv_cpu_utilization")},
						{title: "Memory", unit: units.PercentUnit, expr: byNode(memoryUsed)},
						{title: "Disk", unit: units.PercentUnit, limits: diskLimits, expr: byNode(diskUsed)},
					},
				},
				table{
					title: "GPUs", help: "Unhealthy GPUs come first.",
					labels: []string{"node", "device"}, ascending: true,
					columns: []column{
						{title: "Healthy", limits: wantSome, states: []string{"No", "Yes"}, expr: byGPU("rxvision_gpu_healthy")},
						{title: "Busy", unit: units.PercentUnit, expr: byGPU("rxvision_gpu_utilization_ratio")},
						{title: "Memory", unit: units.PercentUnit, expr: byGPU(gpuMemoryUsed)},
						{
							title: "Temperature", unit: units.Celsius, limits: temperatureLimits,
							expr: byGPU("rxvision_gpu_temperature_celsius"),
						},
					},
				},
			},
		}},
		{"GPUs", []line{
			{
				graph{
					title: "Faults", help: "The fault that keeps a GPU out of service. Empty while all are healthy.",
					stacked: true,
					queries: []query{
						{"{{node}} {{device}} {{kind}}", maxBy("node, device, kind", onNodes("rxvision_gpu_fault"))},
					},
				},
				graph{
					title: "Temperature", help: "If all GPUs of a node are hot, check its fans and the air that reaches it.",
					unit: units.Celsius, limits: temperatureLimits, queries: gpuQuery("rxvision_gpu_temperature_celsius"),
				},
				graph{
					title: "Power", help: "A busy GPU that draws little power is throttled, or runs only small kernels.",
					unit: units.Watt, queries: gpuQuery("rxvision_gpu_power_watts"),
				},
			},
			{
				graph{
					title: "Utilization", help: "Share of time in which a kernel was running.",
					unit: units.PercentUnit, queries: gpuQuery("rxvision_gpu_utilization_ratio"),
				},
				graph{
					title: "GPU memory", help: "Used share of each GPU's memory.",
					unit: units.PercentUnit, queries: gpuQuery(gpuMemoryUsed),
				},
			},
		}},
		{"Host", []line{{
			graph{
				title: "CPU", help: "Busy share of all cores, including work that rxvision did not start.",
				unit: units.PercentUnit, queries: nodeQuery("nv_cpu_utilization"),
			},
			graph{
				title: "Memory", help: "Used share of the host's memory.",
				unit: units.PercentUnit, queries: nodeQuery(memoryUsed),
			},
			graph{
				title: "Disk space", help: "Used share of the file system that holds the data directory.",
				unit: units.PercentUnit, limits: diskLimits, queries: nodeQuery(diskUsed),
			},
			graph{
				title: "Disk sync time", help: "Time to sync a small test write to the data directory.",
				unit: units.Seconds, limits: syncLimits, queries: nodeQuery("rxvision_disk_probe_seconds"),
			},
		}}},
		{"Work", []line{{
			graph{
				title: "Allocations", help: "Finished allocations count until the agent collects them.", stacked: true,
				queries: []query{{"{{status}}", sumBy("status", onNodes("rxvision_agent_allocations"))}},
			},
			graph{
				title: "Task restarts", help: "Restarts in five minutes. If only one node has them, suspect the node.",
				queries: nodeQuery("round(increase(rxvision_agent_task_restarts_total[5m]))"),
			},
			table{
				title: "Models", help: "Replicas on the selected nodes. These are affected if a node fails or is drained.",
				labels:  []string{"model", "version"},
				columns: []column{{title: "Ready", expr: sumBy("model, version", onNodes("rxvision_agent_model_ready"))}},
			},
		}}},
	},
}
