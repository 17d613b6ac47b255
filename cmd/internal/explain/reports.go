package explain

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/show"
)

// Reports holds the fields of allocations that Nomad's types lack, by their ID.
type Reports map[string]report

type report struct {
	ID           string            `json:",omitempty"`
	Cause        cluster.Cause     `json:",omitempty"`
	ClientReason cluster.Reason    `json:",omitempty"`
	Progress     *cluster.Progress `json:",omitempty"`
}

// ReadReports returns the reports of a job, or of an earlier run of it. They only add details, so it ignores errors.
func ReadReports(ctx context.Context, api *client.Client, job string, run uint) Reports {
	var found struct{ Allocations []report }
	if run == 0 {
		_ = api.Call(ctx, http.MethodGet, []string{"job", job, "allocations"}, nil, nil, &found.Allocations)
	}
	if len(found.Allocations) == 0 {
		_ = api.Call(ctx, http.MethodGet, []string{"history", "job", job}, url.Values{"run": {fmt.Sprint(run)}}, nil, &found)
	}

	reports := Reports{}
	for _, r := range found.Allocations {
		reports[r.ID] = r
	}
	return reports
}

// Print prints the progress of each allocation that has no successor, and why the platform has ended the latest ones.
// The allocations must be sorted by NewestFirst.
func (reports Reports) Print(w io.Writer, allocs []*client.AllocationStub) {
	const maxInterruptions = 5
	var progress, interruptions []string
	seen := map[string]bool{}
	for _, a := range allocs {
		r, name := reports[a.ID], "allocation "+show.ShortID(a.ID)
		if r.Progress != nil && !seen[a.Name] {
			progress = append(progress, name+": "+describeProgress(r.Progress, a.ClientStatus == cluster.AllocClientRunning))
		}
		if r.Cause.Requeues() && len(interruptions) < maxInterruptions {
			interruptions = append(interruptions, name+" ended, because "+r.Cause.Reason())
		}
		seen[a.Name] = true
	}
	if lines := slices.Concat(progress, interruptions); len(lines) > 0 {
		fmt.Fprintf(w, "\n%s\n", strings.Join(lines, "\n"))
	}
}

func describeProgress(p *cluster.Progress, running bool) string {
	text := fmt.Sprintf("%d done", p.Done)
	if p.Total > 0 {
		text = fmt.Sprintf("%d of %d done", p.Done, p.Total)
	}
	if p.Failed > 0 {
		text += fmt.Sprintf(", %d failed", p.Failed)
	}

	const maxHours = 365 * 24 // also rules out an unknown rate
	hours := float64(p.Total-p.Done) / float64(p.PerHour)
	if plausible := hours > 0 && hours < maxHours; running && plausible {
		text += fmt.Sprintf(", about %s left", time.Duration(hours*float64(time.Hour)).Round(time.Second))
	}
	return text
}
