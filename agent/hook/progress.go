package hook

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	progressFile     = "rx-progress" // in the task's local directory
	maxProgressBytes = 64

	// Each report reaches the servers' log, so the pause between two grows with the task's age.
	minProgressPause = 5 * time.Second
	maxProgressPause = time.Minute
	progressBurst    = 16 // reports of a namespace
)

var progressTurns reportTurns

// reportTurns limits the reports of each namespace's running tasks on the node, however many it starts.
type reportTurns struct {
	mu       sync.Mutex
	limiters map[string]*rate.Limiter // by namespace
}

// take reports whether a namespace may send a report. It drops full limiters, which are the same as new ones.
func (r *reportTurns) take(namespace string, now time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.DeleteFunc(r.limiters, func(_ string, l *rate.Limiter) bool { return l.TokensAt(now) >= progressBurst })

	if r.limiters == nil {
		r.limiters = map[string]*rate.Limiter{}
	}
	if r.limiters[namespace] == nil {
		r.limiters[namespace] = rate.NewLimiter(rate.Every(2*time.Second), progressBurst)
	}
	return r.limiters[namespace].AllowN(now, 1)
}

var errProgressForm = errors.New(`must have one line with whole numbers, DONE [TOTAL [FAILED]], such as "120 500"`)

// progressHook reports the numbers that a group's lead task writes to the file in cluster.ProgressVariable.
type progressHook struct {
	base
	last   cluster.Progress // without its rate
	lastAt time.Time
	unsent *cluster.Progress
	warned bool
}

func newProgress(b base) Hook { return &progressHook{base: b} }

func (h *progressHook) leads() bool {
	spec := h.task.Spec()
	lead := spec.Group.LeadTask()
	return lead != nil && lead.Name == spec.Task.Name && spec.Job.Finite()
}

func (h *progressHook) BeforeStart(_ context.Context, c *driver.Config) error {
	if h.leads() {
		local, _ := c.Env.Get("NOMAD_TASK_DIR")
		c.Env.Add(map[string]string{cluster.ProgressVariable: path.Join(local, progressFile)})
	}
	return nil
}

func (h *progressHook) WhileRunning(ctx context.Context, _ driver.Handle) {
	namespace := h.task.Spec().Alloc.Namespace
	for pause := minProgressPause; h.leads() && sleep.For(ctx, pause); pause = min(pause+pause/20, maxProgressPause) {
		// Polling goes on without a turn, because it also shows that the task is not stuck.
		h.unsent = cmp.Or(h.poll(), h.unsent)
		if h.unsent != nil && progressTurns.take(namespace, time.Now()) {
			h.task.SetProgress(h.unsent)
			h.unsent = nil
		}
	}
}

func (h *progressHook) AfterExit() {
	if !h.leads() {
		return
	}
	if p := cmp.Or(h.poll(), h.unsent); p != nil { // the last report needs no turn
		h.task.SetProgress(p)
	}
	h.unsent = nil
}

// poll returns the progress if it has changed. An invalid file causes one event.
func (h *progressHook) poll() *cluster.Progress {
	text, _, err := readLocal(h.task.Dir(), progressFile, maxProgressBytes)
	var p cluster.Progress
	line, complete := strings.CutSuffix(string(text), "\n") // otherwise the task is writing it
	if complete {
		p, err = parseProgress(line)
	}
	if err != nil && !h.warned {
		h.warned = true
		h.task.Emit(driver.MessageEvent("Progress", fmt.Sprintf("The file in %s %v", cluster.ProgressVariable, err)))
	}
	isNew := p != h.last || h.lastAt.IsZero() // a first report of zeros counts too
	if err != nil || !complete || !isNew {
		return nil
	}

	growth, since := p.Done-h.last.Done, h.lastAt
	h.last = p
	h.lastAt = time.Now()
	h.activity.note()
	if growth > 0 && !since.IsZero() {
		p.PerHour = int64(min(float64(growth)/h.lastAt.Sub(since).Hours(), cluster.MaxProgress))
	}
	return &p
}

// parseProgress parses a line of the file. Three numbers in so few bytes need no helper.
func parseProgress(line string) (p cluster.Progress, err error) {
	numbers := []*int64{&p.Done, &p.Total, &p.Failed}
	words := strings.Fields(line)
	if len(words) == 0 || len(words) > len(numbers) {
		return p, errProgressForm
	}
	for i, word := range words {
		if *numbers[i], err = strconv.ParseInt(word, 10, 64); err != nil || !p.Valid() {
			return p, errProgressForm
		}
	}
	return p, nil
}
