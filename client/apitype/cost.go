package apitype

import (
	"encoding/csv"
	"io"
	"regexp"
	"strconv"

	"github.com/rxvision/rxvision/cluster"
)

// CostReport is the response of GET /v1/costs.
type CostReport struct {
	Month           string       // such as 2026-12
	RecordedSeconds int64        // how much of the month the report covers
	Through         cluster.Time // how far the region has recorded costs, in any month
	Costs           []Cost       // sorted by namespace, job, model and GPU
}

// Cost is the GPU time of one job in one month. GPU time that no job requested has no namespace, job or model.
type Cost struct {
	Namespace, Job, Model, GPU string

	RequestedSeconds   float64 // the sum of the next three
	UsedSeconds        float64
	IdleSeconds        float64
	UnmeasuredSeconds  float64
	UnrequestedSeconds float64

	// A line with a Client has no job or GPU. It counts the tokens that the namespace's jobs served to that caller.
	Client           string `json:",omitempty"`
	PromptTokens     int64  `json:",omitempty"`
	CompletionTokens int64  `json:",omitempty"`
}

// WriteCSV writes a header and one line for each cost.
func (r *CostReport) WriteCSV(w io.Writer) error {
	lines := [][]string{{
		"month", "namespace", "job", "model", "gpu",
		"requested_seconds", "used_seconds", "idle_seconds", "unmeasured_seconds", "unrequested_seconds",
		"client", "prompt_tokens", "completion_tokens",
	}}
	number := func(seconds float64) string { return strconv.FormatFloat(seconds, 'f', 3, 64) }
	for _, c := range r.Costs {
		lines = append(lines, []string{
			textCell(r.Month), textCell(c.Namespace), textCell(c.Job), textCell(c.Model), textCell(c.GPU),
			number(c.RequestedSeconds), number(c.UsedSeconds), number(c.IdleSeconds), number(c.UnmeasuredSeconds),
			number(c.UnrequestedSeconds),
			textCell(c.Client), strconv.FormatInt(c.PromptTokens, 10), strconv.FormatInt(c.CompletionTokens, 10),
		})
	}
	return csv.NewWriter(w).WriteAll(lines)
}

// formula matches text that a spreadsheet could evaluate. In many locales, a semicolon also starts a cell.
var formula = regexp.MustCompile(`(^|;)([\s"]*[-=+@－＝＋＠])`)

// textCell escapes control characters, and puts an apostrophe before anything that looks like a formula. Tenants choose
// the names in a report, and somebody else opens it.
func textCell(s string) string { return formula.ReplaceAllString(cluster.Printable(s), "$1'$2") }
