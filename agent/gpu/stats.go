package gpu

import "time"

// Stats is a usage sample of a GPU or MIG slice. Values that the device does not report are nil. Slices report little
// besides memory.
type Stats struct {
	UUID           string
	Time           time.Time
	GPUPercent     *int64 // share of the driver's last sample period (1/6 to 1 s) in which a kernel was running
	MemoryPercent  *int64 // share of the same period in which device memory was read or written
	EncoderPercent *int64
	DecoderPercent *int64
	MemoryMiB      *int64 // total device memory
	UsedMiB        *int64 // includes memory reserved by the driver
	BAR1MiB        *int64
	BAR1UsedMiB    *int64
	TemperatureC   *int64
	PowerW         *int64
	PowerLimitW    *int64
	ECCL1          *int64 // corrected errors since the driver was loaded, as Nomad's plugin counts them
	ECCL2          *int64
	ECCMemory      *int64
	ECCUncorrected *int64 // uncorrected errors anywhere on the GPU since the driver was loaded
	Processes      []Process
}

// desktopMiB is the memory that a desktop, or a short test of the agent, may take without blocking a device.
const desktopMiB = 1024

// ForeignMiB returns how much memory is in use beyond the shares of allocations, which sum to heldMiB, and beyond what
// the driver and a desktop need. The result may be negative.
func (s Stats) ForeignMiB(heldMiB int64) int64 {
	var foreign int64
	if heldMiB == 0 { // the process of each share needs a context besides
		foreign = -desktopMiB
		for _, p := range s.Processes {
			foreign += max(p.UsedMiB, 0)
		}
	}
	if s.UsedMiB != nil && s.MemoryMiB != nil { // in a container, the host's processes are not listed
		foreign = max(foreign, *s.UsedMiB-heldMiB-max(desktopMiB, *s.MemoryMiB/16))
	}
	return foreign
}

// Process is a compute process on a GPU. PID is in the host's namespace, so it can be matched to a task's process
// tree.
type Process struct {
	PID     int
	UsedMiB int64 // -1 if unknown
}

// StatValue mirrors the type of the same name in Nomad's API.
type StatValue struct {
	IntNumeratorVal   *int64  `json:",omitempty"`
	IntDenominatorVal *int64  `json:",omitempty"`
	StringVal         *string `json:",omitempty"`
	Unit              string  `json:",omitempty"`
	Desc              string  `json:",omitempty"`
}

// notAvailable is the placeholder that Nomad's plugin uses for unreported values.
var notAvailable = "N/A"

// Summary returns the statistic shown in short listings, which is memory usage.
func (s Stats) Summary() StatValue {
	return ratio(s.UsedMiB, s.MemoryMiB, "MiB", "UsedMemory / TotalMemory")
}

// Values returns the statistics under the names used by Nomad's NVIDIA plugin. "ECC uncorrected errors" is an
// extension.
func (s Stats) Values() map[string]StatValue {
	return map[string]StatValue{
		"Power usage": ratio(s.PowerW, s.PowerLimitW,
			"W", "Power draw / power limit"),
		"GPU utilization":        value(s.GPUPercent, "%", "Time during which at least one kernel was running"),
		"Memory utilization":     value(s.MemoryPercent, "%", "Time during which device memory was being read or written"),
		"Encoder utilization":    value(s.EncoderPercent, "%", "Time during which the encoder was in use"),
		"Decoder utilization":    value(s.DecoderPercent, "%", "Time during which the decoder was in use"),
		"Temperature":            value(s.TemperatureC, "C", "Temperature of the GPU"),
		"Memory state":           s.Summary(),
		"BAR1 buffer state":      ratio(s.BAR1UsedMiB, s.BAR1MiB, "MiB", "UsedBAR1 / TotalBAR1"),
		"ECC L1 errors":          value(s.ECCL1, "#", "Corrected errors of the L1 cache"),
		"ECC L2 errors":          value(s.ECCL2, "#", "Corrected errors of the L2 cache"),
		"ECC memory errors":      value(s.ECCMemory, "#", "Corrected errors of the device memory"),
		"ECC uncorrected errors": value(s.ECCUncorrected, "#", "Errors that could not be corrected, anywhere on the GPU"),
	}
}

func value(n *int64, unit, desc string) StatValue {
	v := StatValue{IntNumeratorVal: n, Unit: unit, Desc: desc}
	if n == nil {
		v.StringVal = &notAvailable
	}
	return v
}

func ratio(n, of *int64, unit, desc string) StatValue {
	if n == nil || of == nil {
		return value(nil, unit, desc)
	}
	v := value(n, unit, desc)
	v.IntDenominatorVal = of
	return v
}
