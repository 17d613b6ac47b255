package gpu

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/rxvision/rxvision/internal/sleep"
)

// Simulated is the Source of `rxvision dev --simulate-gpus`. Its GPUs can be scheduled, and compute nothing. One has a
// fault while a file with its ID exists in a directory.
type Simulated struct {
	*Fake
	faultDir string
}

// NewSimulated returns n GPUs with the IDs NODE-gpu-0 and so on.
func NewSimulated(node string, n int, faultDir string) *Simulated {
	const memoryMiB = 24 << 10
	inventory := Inventory{DriverVersion: "simulated"}
	var stats []Stats
	for i := range n {
		id := fmt.Sprintf("%s-gpu-%d", node, i)
		inventory.Devices = append(inventory.Devices,
			Device{UUID: id, Index: i, Minor: -1, NUMANode: -1, Model: "Simulated GPU", MemoryMiB: memoryMiB})
		stats = append(stats, Stats{UUID: id, MemoryMiB: new(int64(memoryMiB))})
	}
	s := &Simulated{NewFake(inventory), faultDir}
	s.SetStats(stats...)
	return s
}

// SelfTest fails while the GPU's file exists.
func (s *Simulated) SelfTest(id string) error {
	if _, err := os.Stat(filepath.Join(s.faultDir, id)); err == nil {
		return errors.New("the simulated fault lasts until `rxvision dev fail-gpu --repair`")
	}
	return nil
}

// Watch reports the faults.
func (s *Simulated) Watch(ctx context.Context, report func(Event)) error {
	var polling sync.WaitGroup
	defer polling.Wait()
	polling.Go(func() {
		for sleep.For(ctx, 250*time.Millisecond) {
			for _, d := range s.inv.Devices {
				if s.SelfTest(d.UUID) != nil {
					s.Fail(d.UUID, "simulated fault: GPU has fallen off the bus")
				}
			}
		}
	})
	return s.Fake.Watch(ctx, report)
}
