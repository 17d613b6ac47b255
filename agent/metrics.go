package agent

import (
	"context"
	"errors"
	"strconv"
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/agent/gpu"
	"github.com/rxvision/rxvision/agent/node"
	"github.com/rxvision/rxvision/agent/runner"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/telemetry/diag"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

// metrics holds the agent's metrics. The artifact cache registers its metrics separately.
type metrics struct {
	all prometheus.Gatherer // with the workers' metrics; set by exposeMetrics

	restarts  prometheus.Counter
	connected prometheus.Gauge
	selfTests *prometheus.CounterVec // by result
}

func newMetrics() *metrics {
	return &metrics{
		restarts:  metric.AgentTaskRestarts.New(),
		connected: metric.AgentConnected.New(),
		selfTests: metric.GPUSelfTests.Vec(),
	}
}

// register registers the metrics. The pending callback returns the number of unacknowledged status updates.
func (m *metrics) register(reg prometheus.Registerer, collector *nodeCollector, pending func() int) error {
	waiting := metric.AgentUpdatesWaiting.Func(func() float64 { return float64(pending()) })
	for _, c := range []prometheus.Collector{m.restarts, m.connected, m.selfTests, waiting, collector} {
		if err := reg.Register(c); err != nil {
			return err
		}
	}
	return nil
}

// exposeMetrics makes the metrics of the agent and its workers available to its listener and to the servers.
func (a *Agent) exposeMetrics() {
	workers := &scraper{allocs: a.allocs, client: a.hooks.WorkerClient, log: a.log}
	a.metrics.all = prometheus.Gatherers{a.cfg.Metrics, prometheus.GathererFunc(workers.gatherWorkers)}
	a.process.SetMetrics(func(context.Context, string) ([]byte, error) { return diag.MetricsText(a.metrics.all) })
}

// registerHealth registers the metrics that identify the agent, and those about its disk and Vault.
func (a *Agent) registerHealth() error {
	reg := a.cfg.Metrics
	err := errors.Join(
		reg.Register(metric.ProcessInfo.Func(func() float64 { return 1 }, "agent", a.node.Record().Name, a.cfg.Version)),
		reg.Register(diag.NewDisk(a.cfg.DataDir)))
	if v := a.hooks.Sources.Vault; v != nil {
		err = errors.Join(err, reg.Register(v.Collector()))
	}
	return err
}

// nodeCollector collects allocation counts and GPU telemetry on each scrape.
type nodeCollector struct {
	allocs  *runner.Manager
	node    *node.Monitor
	gpus    gpu.Source
	devices *node.Devices
	stuck   *sync.Map // see hook.Services
}

func (c *nodeCollector) Describe(ch chan<- *prometheus.Desc) {
	for _, m := range []metric.Gauge{
		metric.AgentAllocations, metric.AgentModelReady, metric.GPUHealthy, metric.GPUMemoryUsedBytes,
		metric.GPUMemoryTotalBytes, metric.GPUUtilization, metric.GPUTemperature, metric.GPUPower,
		metric.TritonGPUMemoryUsedBytes, metric.TritonGPUMemoryTotalBytes, metric.TritonGPUUtilization,
		metric.TritonGPUPowerUsage, metric.TritonGPUPowerLimit, metric.TritonCPUUtilization,
		metric.TritonCPUMemoryTotalBytes, metric.TritonCPUMemoryUsedBytes, metric.AgentInfo, metric.GPUFault,
		metric.AgentStuckTasks,
	} {
		ch <- m.Desc()
	}
	ch <- metric.GPUErrors.Desc()
}

func (c *nodeCollector) Collect(ch chan<- prometheus.Metric) {
	counts := map[string]int{
		cluster.AllocClientPending: 0, cluster.AllocClientRunning: 0, cluster.AllocClientComplete: 0,
		cluster.AllocClientFailed: 0,
	}
	for _, r := range c.allocs.All() {
		status, endpoints := r.Status()
		counts[status]++
		for _, s := range endpoints {
			version := strconv.FormatUint(s.Version, 10)
			ch <- metric.AgentModelReady.Sample(metric.Flag(s.Ready), r.ID(), s.Task, s.Model, version)
		}
	}
	for status, n := range counts {
		ch <- metric.AgentAllocations.Sample(float64(n), status)
	}
	stuck := map[cluster.JobKey]int{}
	for _, job := range c.stuck.Range {
		k := job.(cluster.JobKey)
		stuck[cluster.JobKey{Namespace: k.Namespace, ID: cluster.Printable(k.ID)}]++
	}
	for job, n := range stuck {
		ch <- metric.AgentStuckTasks.Sample(float64(n), job.Namespace, job.ID)
	}
	record := c.node.Record()
	ch <- metric.AgentInfo.Sample(1, record.Name, record.ID, record.NodePool)
	c.devices.FaultCounts(func(device, kind string, n int) { ch <- metric.GPUErrors.Sample(float64(n), device, kind) })
	for _, g := range record.NodeResources.Devices {
		for _, d := range g.Instances {
			ch <- metric.GPUHealthy.Sample(metric.Flag(d.Healthy), d.ID)
			if !d.Healthy {
				ch <- metric.GPUFault.Sample(1, d.ID, gpu.FaultKind(d.HealthDescription))
			}
		}
	}
	host := node.ReadMemory()
	ch <- metric.TritonCPUMemoryTotalBytes.Sample(float64(host.Total))
	ch <- metric.TritonCPUMemoryUsedBytes.Sample(float64(host.Used))
	if cpus := c.node.CPUStats(); len(cpus) > 0 {
		busy := 0.0
		for _, cpu := range cpus {
			busy += cpu.TotalPercent / 100
		}
		ch <- metric.TritonCPUUtilization.Sample(busy / float64(len(cpus)))
	}
	all, err := c.gpus.Stats()
	if err != nil {
		return // the health gauges already show the failure
	}
	for _, s := range all {
		for _, m := range []struct {
			gauge metric.Gauge
			value *int64
			unit  float64
		}{
			{metric.GPUMemoryUsedBytes, s.UsedMiB, 1 << 20},
			{metric.GPUMemoryTotalBytes, s.MemoryMiB, 1 << 20},
			{metric.GPUUtilization, s.GPUPercent, 0.01},
			{metric.GPUTemperature, s.TemperatureC, 1},
			{metric.GPUPower, s.PowerW, 1},
			{metric.TritonGPUMemoryUsedBytes, s.UsedMiB, 1 << 20},
			{metric.TritonGPUMemoryTotalBytes, s.MemoryMiB, 1 << 20},
			{metric.TritonGPUUtilization, s.GPUPercent, 0.01},
			{metric.TritonGPUPowerUsage, s.PowerW, 1},
			{metric.TritonGPUPowerLimit, s.PowerLimitW, 1},
		} {
			if m.value != nil {
				ch <- m.gauge.Sample(float64(*m.value)*m.unit, s.UUID)
			}
		}
	}
}
