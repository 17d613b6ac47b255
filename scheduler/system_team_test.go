package scheduler

import (
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

func tenthOfAGPU(j *cluster.Job) {
	j.TaskGroups[0].Tasks[0].Resources.Devices[0] = &cluster.RequestedDevice{Name: "nvidia/gpu-milli", Count: 100}
}

func TestSystemJobsDoNotBorrow(t *testing.T) {
	for name, c := range map[string]struct {
		quota  int64
		change func(*cluster.Job)
	}{
		"preemptible":  {1, gpus(1)},
		"small shares": {1, tenthOfAGPU},
		"no quota":     {-1, noBorrow},
	} {
		t.Run(name, func(t *testing.T) {
			inLab(t, []int{1, 1, 1}, c.quota, 2, func(l lab) {
				l.submit("red", "hog", 1, system, c.change)
				l.submit("red", "firm", 1, noBorrow)
				l.submit("blue", "owner", 2)
				l.want("hog=1 owner=2", 0)
			})
		})
	}
}

func TestSystemJobsPreemptOnlyInTheirTeam(t *testing.T) {
	inLab(t, []int{1, 1, 1}, 1, 1, func(l lab) {
		l.must(&state.SetSchedulerConfig{Config: &cluster.SchedulerConfiguration{
			SchedulerAlgorithm: "binpack", PreemptionConfig: cluster.PreemptionConfig{SystemSchedulerEnabled: true},
		}})
		l.submit("blue", "other", 1, priority(10), noBorrow)
		l.submit("red", "own", 2, priority(20))
		l.submit("red", "hog", 1, system)
		l.want("hog=1 other=1 own=1", 1)
	})
}
