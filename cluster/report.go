package cluster

import (
	"errors"
	"fmt"
	"slices"
	"unicode/utf8"

	"github.com/rxvision/rxvision/cluster/internal/codec"
)

// Limits on what a node reports.
const (
	maxReportElements = 100_000 // one byte of a list can take hundreds once it is decoded
	maxNodeAmount     = 1 << 44 // MHz or MiB; network file systems report up to 8 EiB
	maxNodeDevices    = 4096
	maxPort           = 65535
)

// UnmarshalReport is like Unmarshal for a record from a node. It counts the elements first, and refuses null ones,
// which no reader of a record expects.
func UnmarshalReport(b []byte, v any) error {
	elements, err := codec.CountElements(b)
	if err != nil {
		return err
	}
	if elements > maxReportElements {
		return fmt.Errorf("it has %d elements, and the limit is %d", elements, maxReportElements)
	}

	if err := Unmarshal(b, v); err != nil {
		return err
	}
	if codec.HasNilElement(v) {
		return errors.New("one of its lists or maps has a null element")
	}
	return nil
}

// DecodeNode decodes and validates the record that a node reports of itself. It omits what only servers decide.
func DecodeNode(b []byte) (*Node, error) {
	n := new(Node)
	if err := UnmarshalReport(b, n); err != nil {
		return nil, err
	}
	if Printable(n.ID) != n.ID || !utf8.ValidString(n.ID) {
		return nil, fmt.Errorf("its ID %.64q is not printable", n.ID)
	}
	if n.NodeResources == nil {
		return n, nil // the state machine rejects it
	}
	if err := errors.Join(n.checkAmounts(), n.checkDevices()); err != nil {
		return nil, err
	}

	n.Drain = false
	n.DrainStrategy = nil
	n.LastDrain = nil
	return n, nil
}

func (n *Node) checkAmounts() error {
	r := n.NodeResources
	amounts := []int64{r.Cpu.CpuShares, r.Memory.MemoryMB, r.Disk.DiskMB}
	if reserved := n.ReservedResources; reserved != nil {
		amounts = append(amounts, reserved.Cpu.CpuShares, reserved.Memory.MemoryMB, reserved.Disk.DiskMB)
	}
	for _, cores := range r.Cpu.NUMACores {
		amounts = append(amounts, int64(cores))
	}
	for _, g := range r.Devices {
		amounts = append(amounts, g.MemoryMiB())
	}
	if i := slices.IndexFunc(amounts, func(v int64) bool { return v < 0 || v > maxNodeAmount }); i >= 0 {
		return fmt.Errorf("it has %d of a resource: report 0 to %d", amounts[i], int64(maxNodeAmount))
	}

	if !slices.IsSorted([]int{0, r.MinDynamicPort, r.MaxDynamicPort, maxPort}) {
		return fmt.Errorf("its dynamic ports %d to %d are no range of ports", r.MinDynamicPort, r.MaxDynamicPort)
	}
	return nil
}

func (n *Node) checkDevices() error {
	seen := map[string]bool{}
	for _, g := range n.NodeResources.Devices {
		for _, d := range g.Instances {
			if seen[d.ID] {
				return fmt.Errorf("it lists device %.64q twice", d.ID)
			}
			seen[d.ID] = true
			d.TakenBy = Printable(fmt.Sprintf("%.300s", d.TakenBy))
		}
	}
	if len(seen) > maxNodeDevices {
		return fmt.Errorf("it has %d devices, and the limit is %d", len(seen), maxNodeDevices)
	}
	return nil
}
