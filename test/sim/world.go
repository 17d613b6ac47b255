package sim

import (
	"container/heap"
	"encoding/hex"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime/debug"
	"time"
)

// Defaults and limits of a run.
const (
	DefaultCommands = 4000 // commands to apply before faults and load stop
	DefaultEvents   = 200  // kept for failure reports

	maxVirtual = 6 * time.Hour   // limit on the fault phase; reaching it means that commits have stalled
	maxDrain   = time.Hour       // virtual time allowed for all work to drain
	settleStep = 5 * time.Second // interval between checks that work has drained
	maxSteps   = 200_000_000     // events per run
)

// Config configures a run. Zero fields are derived from the seed or take their defaults.
type Config struct {
	Seed     uint64
	Servers  int // 3 to 5
	Nodes    int // 1 to 200
	Commands int // commands to apply before faults and load stop
	Events   int // kept for failure reports

	// Benign leaves out hostile users and nodes, so that older seeds replay as they did.
	Benign bool
}

// Report summarizes a run.
type Report struct {
	Seed     uint64
	Steps    uint64 // events
	Commands int    // distinct commands committed, applied and checked
	Applied  int    // total over all servers, including replays after restarts
	Virtual  time.Duration
	Trace    uint64 // hash of all events; equal for equal seeds
	Coverage Coverage
}

// Failure describes an invariant violation.
type Failure struct {
	Seed   uint64
	Step   uint64
	Time   time.Duration // virtual time since the start
	Cause  error
	Events []string // the most recent events
}

// Error describes the violation, including the seed and step needed to reproduce it.
func (f *Failure) Error() string {
	return fmt.Sprintf("seed %d, step %d, virtual time %s: %v", f.Seed, f.Step, f.Time, f.Cause)
}

// Unwrap returns the cause.
func (f *Failure) Unwrap() error { return f.Cause }

// Run simulates one seed to completion. The error is a *Failure unless cfg is invalid.
func Run(cfg Config) (report *Report, err error) {
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	w := newWorld(cfg)
	defer func() {
		if p := recover(); p != nil { // an invariant violation in the state machine or in placement
			err = w.failed(fmt.Errorf("panic: %v\n%s", p, debug.Stack()))
		}
	}()
	err = w.run()
	return w.report(), err
}

func (c *Config) validate() error {
	var errs []error
	bounded := func(name string, v, low, high int) {
		if v != 0 && (v < low || v > high) {
			errs = append(errs, fmt.Errorf("%s is %d; it must be %d to %d", name, v, low, high))
		}
	}
	bounded("Servers", c.Servers, 3, 5)
	bounded("Nodes", c.Nodes, 1, 200)
	bounded("Commands", c.Commands, 1, 1_000_000)
	bounded("Events", c.Events, 1, 1_000_000)
	return errors.Join(errs...)
}

// event is a function scheduled at a virtual time.
type event struct {
	at  int64
	seq uint64
	do  func()
}

type events []event

func (e events) Len() int { return len(e) }
func (e events) Less(i, j int) bool {
	return e[i].at < e[j].at || (e[i].at == e[j].at && e[i].seq < e[j].seq)
}
func (e events) Swap(i, j int) { e[i], e[j] = e[j], e[i] }
func (e *events) Push(x any)   { *e = append(*e, x.(event)) }
func (e *events) Pop() any {
	last := len(*e) - 1
	x := (*e)[last]
	(*e)[last] = event{}
	*e = (*e)[:last]
	return x
}

// epoch is the virtual start time of every run, in Unix nanoseconds.
const epoch = int64(1_700_000_000 * time.Second)

// world is the state of one run.
type world struct {
	cfg   Config
	rnd   *rand.Rand
	now   int64
	queue events
	seq   uint64
	step  uint64

	net      *network
	servers  []*server
	nodes    []*node
	users    []*user
	oracle   *oracle
	faults   *faults
	profile  profile
	quiesced bool // faults and load have stopped
	cause    error

	lines    []string // ring buffer of recent events
	lineAt   int
	hash     uint64
	coverage Coverage
	applied  int
}

func newWorld(cfg Config) *world {
	w := &world{
		cfg: cfg, rnd: rand.New(rand.NewPCG(cfg.Seed, 0x5eed)), now: epoch, hash: fnvOffset, coverage: newCoverage(),
	}
	if w.cfg.Servers == 0 {
		w.cfg.Servers = w.oneOf(3, 3, 4, 5)
	}
	if w.cfg.Nodes == 0 {
		w.cfg.Nodes = 4 + w.rnd.IntN(21)
	}
	if w.cfg.Commands == 0 {
		w.cfg.Commands = DefaultCommands
	}
	if w.cfg.Events == 0 {
		w.cfg.Events = DefaultEvents
	}
	w.lines = make([]string, 0, w.cfg.Events)
	w.profile = randomProfile(w)
	w.net = newNetwork(w)
	w.oracle = newOracle(w)
	for i := range w.cfg.Servers {
		w.servers = append(w.servers, newServer(w, i))
	}
	for i := range w.cfg.Nodes {
		w.nodes = append(w.nodes, newNode(w, i))
	}
	for i := range 1 + w.rnd.IntN(4) {
		w.users = append(w.users, newUser(w, i))
	}
	w.faults = newFaults(w)
	return w
}

// run applies faults and load, waits for the cluster to settle, and then runs the final checks.
func (w *world) run() error {
	for _, s := range w.servers {
		s.boot()
	}
	for _, n := range w.nodes {
		w.after(w.upTo(2*time.Second), n.startAgent)
	}
	for _, u := range w.users {
		w.after(w.upTo(time.Second), u.act)
	}
	w.faults.start()
	start := w.now
	for w.oracle.commands < w.cfg.Commands && w.cause == nil {
		w.next()
		if time.Duration(w.now-start) > maxVirtual {
			return w.failed(fmt.Errorf("only %d of %d commands were committed in %s of virtual time",
				w.oracle.commands, w.cfg.Commands, maxVirtual))
		}
	}
	w.quiesce()
	deadline := w.now + int64(maxDrain)
	for w.cause == nil {
		for until := w.now + int64(settleStep); w.now < until && w.cause == nil; {
			w.next()
		}
		undrained := w.drained()
		if undrained == nil {
			break
		}
		if w.now > deadline {
			return w.failed(fmt.Errorf("work has not drained %s after the last fault: %w", maxDrain, undrained))
		}
	}
	if w.cause == nil {
		w.fail(w.finalChecks())
	}
	if w.cause != nil {
		return w.failed(w.cause)
	}
	return nil
}

// next runs the next event.
func (w *world) next() {
	if w.step++; w.step > maxSteps {
		panic("the run exceeded maxSteps")
	}
	e := heap.Pop(&w.queue).(event)
	w.now = e.at
	e.do()
}

// after runs the callback once the virtual time has advanced by d.
func (w *world) after(d time.Duration, do func()) {
	w.seq++
	heap.Push(&w.queue, event{w.now + max(int64(d), 0), w.seq, do})
}

// fail records the first invariant violation, which stops the run. It ignores a nil error.
func (w *world) fail(err error) {
	if err != nil && w.cause == nil {
		w.cause = err
	}
}

func (w *world) failf(format string, args ...any) { w.fail(fmt.Errorf(format, args...)) }

func (w *world) failed(cause error) *Failure {
	lines := append(append([]string{}, w.lines[w.lineAt:]...), w.lines[:w.lineAt]...)
	return &Failure{Seed: w.cfg.Seed, Step: w.step, Time: time.Duration(w.now - epoch), Cause: cause, Events: lines}
}

func (w *world) report() *Report {
	return &Report{
		Seed: w.cfg.Seed, Steps: w.step, Commands: w.oracle.commands, Applied: w.applied,
		Virtual: time.Duration(w.now - epoch), Trace: w.hash, Coverage: w.coverage,
	}
}

const (
	fnvOffset = 14695981039346656037
	fnvPrime  = 1099511628211
)

// note appends a line to the event history and updates the trace hash.
func (w *world) note(format string, args ...any) {
	line := fmt.Sprintf("%12.6f #%d ", time.Duration(w.now-epoch).Seconds(), w.step) + fmt.Sprintf(format, args...)
	for i := range len(line) {
		w.hash = (w.hash ^ uint64(line[i])) * fnvPrime
	}
	if len(w.lines) < cap(w.lines) {
		w.lines = append(w.lines, line)
		return
	}
	w.lines[w.lineAt] = line
	w.lineAt = (w.lineAt + 1) % len(w.lines)
}

// chance returns true with the given probability, in thousandths.
func (w *world) chance(thousandths int) bool { return w.rnd.IntN(1000) < thousandths }

// upTo returns a random duration in [0, d).
func (w *world) upTo(d time.Duration) time.Duration {
	if d <= 0 {
		return 0
	}
	return time.Duration(w.rnd.Int64N(int64(d)))
}

// between returns a random duration in [low, high).
func (w *world) between(low, high time.Duration) time.Duration { return low + w.upTo(high-low) }

func (w *world) oneOf(vs ...int) int { return vs[w.rnd.IntN(len(vs))] }

func pick[T any](w *world, s []T) T { return s[w.rnd.IntN(len(s))] }

// newID returns a UUID derived from the seed.
func (w *world) newID() string {
	var b [16]byte
	for i := range 2 {
		v := w.rnd.Uint64()
		for j := range 8 {
			b[8*i+j] = byte(v >> (8 * j))
		}
	}
	b[6], b[8] = b[6]&0x0f|0x40, b[8]&0x3f|0x80
	h := hex.EncodeToString(b[:])
	return h[:8] + "-" + h[8:12] + "-" + h[12:16] + "-" + h[16:20] + "-" + h[20:]
}
