package gpu

import (
	"fmt"
	"slices"
	"strings"
	"sync"
)

// appXIDs lists the errors that leave the GPU usable, because they are informational or caused by an application. The
// descriptions come from NVIDIA's XID catalog (docs.nvidia.com/deploy/xid-errors). NVIDIA's k8s-device-plugin also
// ignores 13, 31, 43, 45, 68 and 109.
//
// Any other error marks the GPU unhealthy. A false alarm only costs a self-test, whereas a missed fault makes jobs
// fail.
var appXIDs = []uint64{
	13,  // graphics engine exception
	31,  // GPU memory page fault
	43,  // GPU stopped processing
	45,  // preemptive clean-up after earlier errors
	68,  // video processor exception
	69,  // graphics engine class error
	109, // context switch timeout
	137, // unprivileged NVLink access by an application
	154, // recommended recovery action changed; the self-test checks the action
}

// xidText describes the most common errors that make a GPU unhealthy.
var xidText = map[uint64]string{
	48:  "double bit ECC error",
	62:  "internal micro-controller halt",
	63:  "memory row remapping or page retirement",
	64:  "failed row remapping or page retirement",
	74:  "NVLink error",
	79:  "GPU has fallen off the bus",
	92:  "high rate of single bit ECC errors",
	94:  "contained memory error",
	95:  "uncontained memory error",
	119: "GPU system processor timeout",
	120: "GPU system processor error",
	140: "unrecovered ECC error",
	142: "NVENC3 error",
	143: "GPU initialization failure",
	149: "fatal NVLink error",
	999: "unknown error",
}

// fault records why a device is unhealthy.
type fault struct {
	reason string
	xid    uint64
	lost   bool // the device is unresponsive
}

// faultTable holds the faults of devices and slices by UUID. It is safe for concurrent use.
type faultTable struct {
	mu     sync.Mutex
	faults map[string]fault
}

// health returns the health of a device or slice.
func (l *faultTable) health(uuid string) Health {
	l.mu.Lock()
	defer l.mu.Unlock()
	if f, bad := l.faults[uuid]; bad {
		return Health{Reason: f.reason}
	}
	return Health{Healthy: true}
}

// fail records a fault and returns the event to report. If the device already has a fault, ok is false. As an
// exception, a specific error replaces a "lost" fault, because it is more informative.
func (l *faultTable) fail(uuid string, f fault) (e Event, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if old, bad := l.faults[uuid]; bad && (!old.lost || f.lost) {
		return Event{}, false
	}
	if l.faults == nil {
		l.faults = make(map[string]fault)
	}
	l.faults[uuid] = f
	return f.event(uuid), true
}

// clear removes the device's fault, if any.
func (l *faultTable) clear(uuid string) (e Event, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	_, bad := l.faults[uuid]
	delete(l.faults, uuid)
	return Event{UUID: uuid, Health: Health{Healthy: true}}, bad
}

// current returns the faults as events, sorted by UUID.
func (l *faultTable) current() []Event {
	l.mu.Lock()
	defer l.mu.Unlock()
	var all []Event
	for uuid, f := range l.faults {
		all = append(all, f.event(uuid))
	}
	slices.SortFunc(all, func(a, b Event) int {
		if a.UUID < b.UUID {
			return -1
		}
		return 1
	})
	return all
}

func (f fault) event(uuid string) Event {
	return Event{UUID: uuid, Health: Health{Reason: f.reason}, XID: f.xid}
}

func xidFault(xid uint64) fault {
	text := xidText[xid]
	if text == "" {
		text = "see NVIDIA's XID catalog"
	}
	return fault{reason: fmt.Sprintf("XID %d: %s", xid, text), xid: xid}
}

// FaultKinds lists the results of FaultKind.
var FaultKinds = []string{"ecc", "row-remap", "off-bus", "nvlink", "xid", "other"}

// FaultKind classifies the reason why a device is unhealthy. It works on the text, because only the text survives a
// restart of the agent.
func FaultKind(reason string) string {
	for _, k := range []struct{ text, kind string }{
		{"ECC", "ecc"},
		{"contained memory error", "ecc"},
		{"row remapping", "row-remap"},
		{"fallen off the bus", "off-bus"},
		{"NVLink", "nvlink"},
		{"XID", "xid"},
	} {
		if strings.Contains(reason, k.text) {
			return k.kind
		}
	}
	return "other"
}
