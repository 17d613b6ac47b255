package apitype

import (
	"cmp"
	"encoding/csv"
	"io"
	"maps"
	"regexp"
	"slices"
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

	// A line with a Client has no job or GPU. It counts what the namespace's jobs served to that caller.
	Client           string `json:",omitempty"`
	PromptTokens     int64  `json:",omitempty"`
	CompletionTokens int64  `json:",omitempty"`
	Requests         int64  `json:",omitempty"`

	Person string `json:",omitempty"` // who submitted the job, holds the client's token, or owns the key
	Key    string `json:",omitempty"` // the name of the API key that is the client
}

// SumByPerson adds up the lines of each namespace and person, and keeps the person's keys apart if byKey is set.
// Kinds of GPUs stay apart too.
func (r *CostReport) SumByPerson(byKey bool) {
	sums := map[cluster.CostAccount]Cost{}
	for _, c := range r.Costs {
		account := cluster.CostAccount{Namespace: c.Namespace, Person: c.Person, GPU: c.GPU}
		if byKey {
			account.Key = c.Key
		}
		sum := cmp.Or(sums[account], Cost{Namespace: c.Namespace, Person: c.Person, GPU: c.GPU, Key: account.Key})
		sum.RequestedSeconds += c.RequestedSeconds
		sum.UsedSeconds += c.UsedSeconds
		sum.IdleSeconds += c.IdleSeconds
		sum.UnmeasuredSeconds += c.UnmeasuredSeconds
		sum.UnrequestedSeconds += c.UnrequestedSeconds
		sum.PromptTokens += c.PromptTokens
		sum.CompletionTokens += c.CompletionTokens
		sum.Requests += c.Requests
		sums[account] = sum
	}

	r.Costs = make([]Cost, 0, len(sums))
	for _, account := range slices.SortedFunc(maps.Keys(sums), cluster.CostAccount.Compare) {
		r.Costs = append(r.Costs, sums[account])
	}
}

// WriteCSV writes a header and one line for each cost.
func (r *CostReport) WriteCSV(w io.Writer) error {
	lines := [][]string{{
		"month", "namespace", "job", "model", "gpu",
		"requested_seconds", "used_seconds", "idle_seconds", "unmeasured_seconds", "unrequested_seconds",
		"client", "prompt_tokens", "completion_tokens", "requests", "person", "key",
	}}
	number := func(seconds float64) string { return strconv.FormatFloat(seconds, 'f', 3, 64) }
	for _, c := range r.Costs {
		lines = append(lines, []string{
			textCell(r.Month), textCell(c.Namespace), textCell(c.Job), textCell(c.Model), textCell(c.GPU),
			number(c.RequestedSeconds), number(c.UsedSeconds), number(c.IdleSeconds), number(c.UnmeasuredSeconds),
			number(c.UnrequestedSeconds),
			textCell(c.Client), strconv.FormatInt(c.PromptTokens, 10), strconv.FormatInt(c.CompletionTokens, 10),
			strconv.FormatInt(c.Requests, 10), textCell(c.Person), textCell(c.Key),
		})
	}
	return csv.NewWriter(w).WriteAll(lines)
}

// formula matches text that a spreadsheet could evaluate. In many locales, a semicolon also starts a cell.
var formula = regexp.MustCompile(`(^|;)([\s"]*[-=+@－＝＋＠])`)

// textCell escapes control characters, and puts an apostrophe before anything that looks like a formula. Tenants choose
// the names in a report, and somebody else opens it.
func textCell(s string) string { return formula.ReplaceAllString(cluster.Printable(s), "$1'$2") }
