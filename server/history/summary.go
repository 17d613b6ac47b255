package history

import (
	"cmp"
	"encoding/json"
	"regexp"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/shell"
)

// Limits that keep a summary within maxResult, in bytes.
const (
	maxListedCommand = 500
	maxListedOwner   = 128
)

// Summary returns a batch job's row in the list of runs. It returns false for a job that has ended, if the state no
// longer shows how.
func Summary(snap *state.Snapshot, j *cluster.Job) (apitype.Run, bool) {
	if run := Describe(snap, j); run != nil {
		return summarize(j, run.JobResult), true
	}
	result := apitype.JobResult{
		Namespace: j.Namespace, ID: j.ID, Type: j.Type, Priority: j.Priority, Submitted: cluster.Time(j.SubmitTime),
		Result: apitype.StatusWaiting,
	}
	for _, a := range snap.AllocsOf(j) {
		if a.Active() {
			result.Result = apitype.StatusRunning
		}
		if started, _ := times(a); started != 0 && (a.JobVersion == j.Version || a.Active()) {
			result.Started = min(cmp.Or(result.Started, started), started)
		}
	}
	return summarize(j, result), !HasEnded(snap, j)
}

func summarize(j *cluster.Job, result apitype.JobResult) apitype.Run {
	return apitype.Run{
		JobResult: result, Owner: errtext.ClipTo(j.Submitter, maxListedOwner),
		Command: errtext.ClipTo(Command(j), maxListedCommand), GPUs: GPUs(j),
	}
}

// GPUs returns the GPUs that all groups of a job request. A share of a GPU's memory counts as one.
func GPUs(j *cluster.Job) float64 {
	var thousandths int64
	for _, g := range j.TaskGroups {
		for _, t := range g.Tasks {
			each := 1000 * int64(t.GPUs())
			if each > 0 {
				_, share, _ := t.Resources.Devices[0].Share()
				each = cmp.Or(share, each)
			}
			thousandths += each * int64(g.Count)
		}
	}
	return float64(thousandths) / 1000
}

var plainWord = regexp.MustCompile(`^[\w@%+=:,./{}-]+$`)

// Command returns the command line of a batch job for display, or "". That of a sweep has its placeholders.
func Command(j *cluster.Job) string {
	words := commandWords(j)
	for i, word := range words {
		if !plainWord.MatchString(word) {
			words[i] = "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
		}
	}
	return strings.Join(words, " ")
}

func commandWords(j *cluster.Job) []string {
	var request apitype.JobRequest
	_ = json.Unmarshal([]byte(j.Request), &request) // a job file has no request
	switch {
	case request.Run != nil:
		return request.Run.Command
	case request.Batch != nil:
		return []string{"rxvision", "batch", request.Batch.Model}
	case request.Evaluate != nil:
		return []string{"rxvision", "model", "evaluate", request.Evaluate.Model}
	case j.Request != "", !j.Finite(), len(j.TaskGroups) == 0, j.TaskGroups[0].LeadTask() == nil:
		return nil
	}

	var config struct {
		Image, Command string
		Args           []string
	}
	_ = json.Unmarshal(j.TaskGroups[0].LeadTask().Config, &config) // the fields that fit are enough
	words := config.Args
	if config.Command != "" {
		words = shell.UserCommand(append([]string{config.Command}, words...))
	}
	if config.Image != "" {
		words = slices.Insert(words, 0, config.Image)
	}
	return words
}

// Starts returns the times at which a task of an allocation has started, in Unix milliseconds.
func Starts(a *cluster.Allocation, task string) (starts []int64) {
	t := taskStates(a)[task]
	if t == nil || t.StartedAt == 0 {
		return nil
	}
	for _, e := range t.Events {
		if e.Type == "Started" {
			starts = append(starts, cluster.Time(e.Time).Std().UnixMilli())
		}
	}
	if starts == nil { // newer events have displaced it
		return []int64{t.StartedAt.Std().UnixMilli()}
	}
	return starts
}
