package cluster

import "testing"

func TestFirstRulesDropNUMA(t *testing.T) {
	for rules, kept := range map[uint64]bool{firstRules: false, containerRules: true} {
		n := testNode("node-0001")
		n.NodeResources.Cpu.NUMACores = []int{2, 2}
		n.NodeResources.Devices = []*NodeDeviceResource{
			{Instances: []*NodeDevice{{ID: "GPU-0", Locality: &NodeDeviceLocality{NUMANode: new(1)}}}},
		}
		s := NewState()
		if _, err := s.Apply(1, encodeCommand(&RegisterNode{Node: n}, rules)); err != nil {
			t.Fatal(err)
		}
		r := s.Snapshot().Node(nil, "node-0001").NodeResources
		if (r.Cpu.NUMACores != nil) != kept || (r.Devices[0].Instances[0].Locality.NUMANode != nil) != kept {
			t.Errorf("rules %d stored %+v", rules, r)
		}
	}
}

func TestOverlapRoom(t *testing.T) {
	var o Overlap
	o.Add(&TaskLifecycle{Hook: HookPrestart}, 3)
	o.Add(&TaskLifecycle{Hook: HookPrestart, Sidecar: true}, 1)
	o.Add(nil, 2)
	for l, want := range map[*TaskLifecycle]int64{
		nil: 5, {Hook: HookPrestart}: 4, {Hook: HookPoststop}: 7, {Hook: HookPoststart, Sidecar: true}: 4,
	} {
		if got := o.Room(l, 8); got != want {
			t.Errorf("Room(%+v, 8) = %d, want %d", l, got, want)
		}
	}
}
