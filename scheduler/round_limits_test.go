package scheduler

import (
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

func TestAnUpdateCannotKeepBorrowedGPUs(t *testing.T) {
	inLab(t, []int{4}, 2, 2, func(l lab) {
		version := &cluster.ModelVersion{Model: "m", Digest: "sha256:" + strings.Repeat("0", 64)}
		l.must(&state.CreateModelVersion{Namespace: "red", Version: version})
		j := service("hog", 4, gpus(1))
		j.Namespace = "red"
		j.TaskGroups[0].Preempt = &cluster.PreemptPolicy{Reclaim: true}
		l.run(cluster.Clone(j))
		l.want("hog=4", 0)

		model := cluster.Clone(j.TaskGroups[0])
		model.Name = "model"
		model.Count = 0
		model.Tasks[0].Model = &cluster.ModelRef{Name: "m", Version: 1, Reference: "m:1"}
		j.TaskGroups = append(j.TaskGroups, model)
		l.run(j)
		l.agents()

		l.submit("blue", "owner", 2)
		l.want("hog=2 owner=2", 2)
	})
}

func TestTakenSharesAddUpAcrossNodes(t *testing.T) {
	inLab(t, []int{2, 2}, 2, 2, func(l lab) {
		l.submit("red", "cpu", 2, onlyMemory(9950), noBorrow)
		l.submit("blue", "gpu", 2)
		l.want("cpu=1 gpu=2", 0)
		l.finish("cpu", 1)
		l.want("cpu=1 gpu=2", 0)
	})
}

func TestModelsWithoutAQuotaLeaveTheGuarantees(t *testing.T) {
	for quota, want := range map[int64]string{2: "m=2 owner=2", 4: "m=1 owner=3"} {
		inLab(t, []int{4}, -1, quota, func(l lab) {
			l.serve("red", "m", 4)
			l.submit("blue", "owner", 4)
			l.want(want, 0)
		})
	}
}
