package driver

import (
	"slices"
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

func TestDriversThatMayMountVolumes(t *testing.T) {
	for name, c := range map[string]struct {
		task cluster.Task
		want []string
	}{
		"for the task": {
			cluster.Task{VolumeMounts: []*cluster.VolumeMount{{}}},
			[]string{DriverDocker, DriverExec, DriverJava, DriverONNX, DriverPodman},
		},
		"for others": {
			cluster.Task{CSIPluginConfig: &cluster.TaskCSIPlugin{Type: cluster.CSITypeNode}},
			[]string{DriverDocker, DriverPodman, DriverRawExec},
		},
	} {
		t.Run(name, func(t *testing.T) {
			for driver, sandbox := range sandboxes {
				err := sandbox.check(&cluster.TaskGroup{Tasks: []*cluster.Task{&c.task}}, &c.task)
				if want := slices.Contains(c.want, driver); (err == nil) != want {
					t.Errorf("%s: got the error %v, want allowed = %t", driver, err, want)
				}
			}
		})
	}
}
