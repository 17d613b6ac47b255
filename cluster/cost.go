package cluster

import (
	"cmp"
	"strings"
	"time"
)

// Limits of the cost ledger.
const (
	// MaxCostMonths is the number of months that the ledger keeps.
	MaxCostMonths = 14
	// MaxCostPeriod is the longest period that can be charged. A longer interruption leaves a gap in the ledger.
	MaxCostPeriod = 15 * time.Minute
)

// MonthLayout is the time layout of a month in the cost ledger. Months begin and end at midnight UTC.
const MonthLayout = "2006-01"

// MetricDeviceUtilization is the sample in which a node reports the utilization of one of its GPUs, in percent.
const MetricDeviceUtilization = "device-utilization"

// CostLedger describes how far costs have been recorded.
type CostLedger struct {
	Period   uint64 // number of the last complete period
	Through  Time   // end of that period
	Pending  Time   // end of the next period, if only some of its costs have been recorded
	Timeline string // the timeline in which the last period was recorded; see Snapshot.Timeline
	Months   []CostMonth
}

// CostMonth describes how much of a month the ledger covers.
type CostMonth struct {
	Month    string
	Recorded time.Duration // total length of the month's periods
}

// CostAccount identifies who is charged, and for which kind of GPU. GPU time that no job requested has no namespace,
// job or model.
type CostAccount struct {
	Namespace string
	Job       string // the parent, for a child of a periodic or parameterized job
	Model     string // the model that the task serves, if any
	GPU       string // the product name, such as "NVIDIA H100 80GB HBM3"
	// Client is set only in the accounts of requests, which have no job or GPU. It is the caller of the model.
	Client string `json:",omitempty"`
	// Person is the job's submitter or the client's holder. If the client is an API key, Key is its name, and Person
	// its creator.
	Person string `json:",omitempty"`
	Key    string `json:",omitempty"`
}

// Compare orders accounts by namespace, job, model, GPU, client, person and key.
func (a CostAccount) Compare(b CostAccount) int {
	return cmp.Or(cmp.Compare(a.Namespace, b.Namespace), cmp.Compare(a.Job, b.Job), cmp.Compare(a.Model, b.Model),
		cmp.Compare(a.GPU, b.GPU), cmp.Compare(a.Client, b.Client),
		cmp.Compare(a.Person, b.Person), cmp.Compare(a.Key, b.Key))
}

// GPUTime is an amount of GPU time in milliseconds. One whole GPU provides 1,000 per second.
type GPUTime struct {
	Used        int64 // requested, and the device was busy
	Idle        int64 // requested, and the device was not busy
	Unmeasured  int64 // requested, and the device's utilization is unknown
	Unrequested int64 // held by no allocation
}

// Requested returns the GPU time that allocations held.
func (t GPUTime) Requested() int64 { return t.Used + t.Idle + t.Unmeasured }

// Plus returns the sum of t and o.
func (t GPUTime) Plus(o GPUTime) GPUTime {
	return GPUTime{t.Used + o.Used, t.Idle + o.Idle, t.Unmeasured + o.Unmeasured, t.Unrequested + o.Unrequested}
}

// Charge is the GPU time or the requests of one account.
type Charge struct {
	Account CostAccount
	Time    GPUTime

	PromptTokens     int64 `json:",omitempty"`
	CompletionTokens int64 `json:",omitempty"`
	Requests         int64 `json:",omitempty"`
}

// Cost is the total GPU time or requests of one account in one month.
type Cost struct {
	Month   string
	Account CostAccount
	Time    GPUTime
	Period  uint64 // the last period that the total includes

	PromptTokens     int64 `json:",omitempty"`
	CompletionTokens int64 `json:",omitempty"`
	Requests         int64 `json:",omitempty"`
}

// GPUHolding describes the GPUs that an allocation holds or has held.
type GPUHolding struct {
	AllocID    string
	NodeID     string
	Start, End Time // End is 0 until the allocation releases its resources
	Shares     []GPUShare
}

// GPUShare is the part of one GPU or MIG slice that a task holds.
type GPUShare struct {
	Account    CostAccount
	DeviceID   string
	DeviceType string // "gpu", or "mig-" followed by the slice's profile
	Milli      int64  // thousandths of the device, as quotas count them
}

// IsGPU reports whether a device type is that of a GPU or a MIG slice.
func IsGPU(deviceType string) bool {
	return deviceType == "gpu" || strings.HasPrefix(deviceType, "mig-")
}
