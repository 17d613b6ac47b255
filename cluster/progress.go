package cluster

// ProgressVariable names the file to which a task may write its progress, as one line: DONE [TOTAL [FAILED]].
const ProgressVariable = "RX_PROGRESS_FILE"

// MaxProgress limits the numbers in a Progress, so that sums over many allocations cannot overflow.
const MaxProgress = 100_000_000_000_000

// Progress counts the work of an allocation, in a unit that its task chooses, such as inputs or steps.
type Progress struct {
	Done    int64 // includes Failed
	Total   int64 // 0 if unknown
	Failed  int64
	PerHour int64 // the recent growth of Done, as the node has measured it; 0 if unknown
}

// Valid reports whether all numbers are between 0 and MaxProgress, and no more has failed than is done.
func (p Progress) Valid() bool {
	inRange := min(p.Total, p.Failed, p.PerHour) >= 0 && max(p.Done, p.Total, p.PerHour) <= MaxProgress
	return inRange && p.Failed <= p.Done
}
