package runner

import (
	"slices"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// Samples returns the utilization of each GPU, and the metrics that the scaling policies of running allocations need.
func (m *Manager) Samples(now time.Time) (out []*pb.Sample) {
	gpus := m.env.GPUs.Stats()
	for id, s := range gpus {
		if s.GPUPercent != nil {
			out = append(out, &pb.Sample{Of: id, Metric: cluster.MetricDeviceUtilization, Value: float64(*s.GPUPercent)})
		}
	}
	for _, r := range m.All() {
		r.mu.Lock()
		g := r.group()
		alloc := r.alloc
		loading := g != nil && loadsModel(g, r.local.Tasks, now)
		r.mu.Unlock()
		autoscaled := g != nil && g.Scaling != nil && g.Scaling.Enabled
		if !autoscaled || alloc.ServerTerminal() {
			continue
		}
		requested := func(metrics ...string) bool {
			return slices.ContainsFunc(g.Scaling.Checks, func(c *cluster.ScalingCheck) bool {
				return slices.Contains(metrics, c.Query)
			})
		}
		add := func(metric string, value float64) {
			if !loading { // it is measured all the same, because each CPU sample starts where the last one ended
				out = append(out, &pb.Sample{Of: r.id, Metric: metric, Value: value})
			}
		}
		if requested(cluster.MetricCPU, cluster.MetricMemory) {
			if cpu, memory, ok := r.utilization(now, g); ok {
				add(cluster.MetricCPU, cpu)
				add(cluster.MetricMemory, memory)
			}
		}
		if requested(cluster.MetricGPU, cluster.MetricGPUMemory) {
			var busy, used mean
			for _, t := range g.Tasks {
				for _, id := range driver.Devices(alloc, t.Name) {
					s := gpus[id]
					if s.GPUPercent != nil {
						busy.add(float64(*s.GPUPercent))
					}
					if s.UsedMiB != nil && s.MemoryMiB != nil && *s.MemoryMiB > 0 {
						used.add(100 * float64(*s.UsedMiB) / float64(*s.MemoryMiB))
					}
				}
			}
			if busy.n > 0 {
				add(cluster.MetricGPU, busy.value())
			}
			if used.n > 0 {
				add(cluster.MetricGPUMemory, used.value())
			}
		}
	}
	return out
}

// settleTime is how long after a model became ready a sample can still include its loading.
const settleTime = 5 * time.Second

// loadsModel reports whether a group's usage includes the loading of a model. That is no demand: if it counted, each
// new replica would call for more.
func loadsModel(g *cluster.TaskGroup, tasks map[string]*store.Task, now time.Time) bool {
	return slices.ContainsFunc(g.Tasks, func(t *cluster.Task) bool {
		local := tasks[t.Name]
		settled := local != nil && local.Ready != 0 && now.Sub(local.Ready.Std()) >= settleTime
		return t.Serves() && !settled
	})
}

// mean accumulates an average.
type mean struct {
	sum float64
	n   int
}

func (m *mean) add(v float64) {
	m.sum += v
	m.n++
}

func (m *mean) value() float64 { return m.sum / float64(m.n) }
