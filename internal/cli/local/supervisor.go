//go:build !laptop

package local

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"maps"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/internal/atomicfile"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Config describes the processes that Supervise runs.
type Config struct {
	Dev
	Children []Child // in the order in which they start
	Version  string  // for display

	// MaxKillTimeout is how long the agent may need to stop its tasks.
	MaxKillTimeout time.Duration
	// CheckPorts returns an error if the named children could not listen on their addresses.
	CheckPorts func(children []string) error
	// Prepare, if set, runs before any child starts, while the data directory is locked.
	Prepare func(context.Context) error
}

// Child is a supervised process. It is saved to disk before the process starts, so that the next supervisor can find
// the process if this one is killed. Package proc saves the process's identity separately, next to the status file.
type Child struct {
	Name   string
	Args   []string
	Binary string // path and modification time of the program it runs; set by the supervisor

	// These fields are only for a child that is not a copy of the running program.
	Program string   `json:",omitempty"`
	Dir     string   `json:",omitempty"` // working directory; it is created
	Env     []string `json:",omitempty"` // added to the supervisor's
}

// isAgent reports whether the child is an agent. There are several if GPUs are simulated.
func (k Child) isAgent() bool { return k.Program == "" && len(k.Args) > 0 && k.Args[0] == "agent" }

// stopOrder returns the names of children in the order in which they stop. Simulated nodes come first.
func stopOrder(names iter.Seq[string]) []string {
	last := []string{"gateway", "agent", "server", "mlflow"}
	return slices.SortedFunc(names, func(a, b string) int { return slices.Index(last, a) - slices.Index(last, b) })
}

// supervisor runs the children.
type supervisor struct {
	Config
	out    io.Writer
	binary string // path and modification time of this program
	self   string // path of this program

	mu      sync.Mutex
	records map[string]Child // the children that may be running, as saved on disk
}

// Supervise runs the children until ctx is done, and restarts those that exit. It takes over children that a killed
// supervisor left behind. Once all are ready it calls ready; an error from that call stops them. Progress is written to
// out.
func Supervise(ctx context.Context, cfg Config, out io.Writer, ready func(context.Context) error) error {
	unlock, err := lock(cfg.DataDir)
	if err != nil {
		return err
	}
	defer unlock()

	// The process that reads our output may exit first, as tee does on Ctrl-C. The resulting SIGPIPE must not
	// kill us before we have stopped the children.
	pipe := make(chan os.Signal, 1)
	signal.Notify(pipe, syscall.SIGPIPE)
	defer signal.Stop(pipe)

	s, err := newSupervisor(cfg, out)
	if err != nil {
		return err
	}
	if cfg.Prepare != nil {
		if err := cfg.Prepare(ctx); err != nil {
			return err
		}
	}
	running, err := s.adopt(ctx)
	if err != nil {
		return err
	}
	if err := s.checkPorts(running); err != nil {
		for _, p := range running {
			p.Detach()
		}
		return err
	}

	fmt.Fprintf(out, "rxvision %s: data in %s, logs in %s\n", cfg.Version, cfg.DataDir, cfg.Dir())
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	stopAll := s.startAll(ctx, running, fail)
	defer stopAll()

	if err := s.serve(ctx, ready); !errors.Is(err, context.Canceled) {
		fmt.Fprintf(out, "stopping: %v\n", err)
		return err
	}
	fmt.Fprintln(out, "stopping: jobs, models and history are kept in", cfg.DataDir)
	return nil
}

// checkPorts checks the ports of the children that are not running yet.
func (s *supervisor) checkPorts(running map[string]*proc.Process) error {
	var names []string
	for _, k := range s.Children {
		if running[k.Name] == nil {
			names = append(names, k.Name)
		}
	}
	return s.CheckPorts(names)
}

// startAll supervises each child in the background, and calls fail if it gives up on one. The children outlive ctx. The
// returned function stops them one by one.
func (s *supervisor) startAll(ctx context.Context, running map[string]*proc.Process, fail func(error)) func() {
	stoppers := map[string]func(){}
	for _, k := range s.Children {
		childCtx, stop := context.WithCancel(context.WithoutCancel(ctx))
		done := make(chan struct{})
		stoppers[k.Name] = func() {
			stop()
			<-done
		}
		go func() {
			defer close(done)
			if err := s.supervise(childCtx, k, running[k.Name]); err != nil {
				fail(err)
			}
		}()
	}
	return func() {
		for _, name := range stopOrder(maps.Keys(stoppers)) {
			stoppers[name]()
		}
	}
}

// serve waits for the children to become ready, calls ready, and blocks until ctx is done. It returns the reason why
// the children must stop, which is never nil.
func (s *supervisor) serve(ctx context.Context, ready func(context.Context) error) error {
	err := s.AwaitReady(ctx)
	if err == nil {
		err = ready(ctx)
	}
	interrupted := ctx.Err() != nil && errors.Is(err, context.Canceled)
	if err != nil && !interrupted {
		return err
	}
	<-ctx.Done()
	return context.Cause(ctx)
}

func newSupervisor(cfg Config, out io.Writer) (*supervisor, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	info, err := os.Stat(self)
	if err != nil {
		return nil, err
	}
	s := &supervisor{
		Config: cfg, out: out, self: self, records: map[string]Child{},
		binary: self + "@" + strconv.FormatInt(info.ModTime().UnixNano(), 10),
	}
	if err := os.MkdirAll(s.Dir(), 0o700); err != nil {
		return nil, err
	}
	b, err := os.ReadFile(s.childrenFile())
	switch {
	case errors.Is(err, os.ErrNotExist):
	case err != nil:
		return nil, err
	default:
		if err := json.Unmarshal(b, &s.records); err != nil {
			return nil, fmt.Errorf("%s is corrupt (%w): stop any remaining processes manually, then remove the file",
				s.childrenFile(), err)
		}
	}
	return s, nil
}

func (s *supervisor) childrenFile() string { return filepath.Join(s.Dir(), "children.json") }

// record saves a child's record to disk, or removes the record if k is nil.
func (s *supervisor) record(name string, k *Child) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if k == nil {
		delete(s.records, name)
	} else {
		s.records[name] = *k
	}
	b, err := json.Marshal(s.records)
	if err != nil {
		return err
	}
	err = atomicfile.Write(s.childrenFile(), b)
	if k == nil {
		return nil // a full disk must not prevent shutdown, and a stale record is harmless
	}
	return err
}

// adopt returns the children of an earlier supervisor that are still running. If a child's binary or arguments have
// changed, adopt stops the child instead, so that it can be restarted.
func (s *supervisor) adopt(ctx context.Context) (map[string]*proc.Process, error) {
	running := map[string]*proc.Process{}
	for _, name := range slices.Backward(stopOrder(maps.Keys(s.records))) {
		k := s.records[name]
		var want Child // stays empty for a child that is no longer wanted
		if i := slices.IndexFunc(s.Children, func(c Child) bool { return c.Name == name }); i >= 0 {
			want = s.Children[i]
		}
		p, err := s.Attach(ctx, k.Name)
		if errors.Is(err, proc.ErrGone) {
			continue
		}
		if err != nil {
			return nil, err
		}
		if k.Binary == s.binary && k.Program == want.Program && slices.Equal(k.Args, want.Args) {
			fmt.Fprintf(s.out, "taking over the running %s (pid %d)\n", k.Name, p.Identity().TaskPID)
			running[k.Name] = p
			continue
		}
		// Stop the agent with SIGKILL, because on SIGTERM it would stop its tasks. The tasks must keep running so that
		// the new agent can adopt them.
		sig := syscall.SIGTERM
		if want.isAgent() {
			sig = syscall.SIGKILL
		}
		_, err = p.Stop(ctx, sig, stopGrace)
		p.Detach()
		if err != nil {
			return nil, err
		}
	}
	return running, nil
}

const (
	stopGrace   = 20 * time.Second
	noticeAfter = 3 * time.Second // print a notice if a child takes longer to exit
	restartMin  = 200 * time.Millisecond
	restartMax  = 5 * time.Second
	restartsMax = 8 // consecutive early exits before the supervisor gives up
	// healthyAfter is how long a child must run before its restart count is reset.
	healthyAfter = 10 * time.Second
)

// supervise keeps a child running until ctx is done, then stops it and waits for it to exit.
func (s *supervisor) supervise(ctx context.Context, k Child, p *proc.Process) error {
	pauses := sleep.Backoff(restartMin, restartMax)
	failures := 0
	for {
		var uptime time.Duration
		how := ""
		if p == nil {
			var err error
			if p, err = s.start(k); err != nil { // it may have been killed during startup
				how = fmt.Sprintf("failed to start: %v", err)
			}
		}
		if p != nil {
			started := time.Now()
			status, err := p.Wait(ctx)
			if ctx.Err() != nil {
				return s.stop(ctx, k, p)
			}
			p.Detach()
			p = nil
			if err != nil {
				return fmt.Errorf("%s: %w", k.Name, err)
			}
			how = fmt.Sprintf("exited with %s", status)
			uptime = time.Since(started)
		}
		if failures++; uptime > healthyAfter {
			pauses.Reset()
			failures = 1
		}
		if failures >= restartsMax {
			return fmt.Errorf("the %s %s (%d failures in a row): %s",
				k.Name, how, failures, LastLine(s.LogPath(k.Name)))
		}
		delay := pauses.Next().Round(time.Millisecond)
		fmt.Fprintf(s.out, "the %s %s; restarting it in %s\n", k.Name, how, delay)
		if !sleep.For(ctx, delay) {
			return s.record(k.Name, nil)
		}
	}
}

// stop stops a child and removes its record. A second Ctrl-C does not interrupt the wait, because killing the agent
// would orphan its tasks.
func (s *supervisor) stop(ctx context.Context, k Child, p *proc.Process) error {
	name := k.Name
	grace := stopGrace
	if k.isAgent() {
		grace += s.MaxKillTimeout
	}
	slow := time.AfterFunc(noticeAfter, func() { fmt.Fprintf(s.out, "waiting for the %s to exit\n", name) })
	_, err := p.Stop(context.WithoutCancel(ctx), syscall.SIGTERM, grace)
	slow.Stop()
	p.Detach()
	return errors.Join(err, s.record(name, nil))
}

func (s *supervisor) start(k Child) (*proc.Process, error) {
	k.Binary = s.binary
	if err := s.record(k.Name, &k); err != nil {
		return nil, err
	}
	dir := cmp.Or(k.Dir, s.Dir())
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	env := slices.DeleteFunc(os.Environ(), func(ours string) bool {
		name, _, _ := strings.Cut(ours, "=")
		return slices.ContainsFunc(k.Env, func(theirs string) bool { return strings.HasPrefix(theirs, name+"=") })
	})
	return proc.Start(proc.Spec{
		Path: cmp.Or(k.Program, s.self), Args: k.Args, Env: append(env, k.Env...), Dir: dir,
		Stdout:     proc.LogFiles{Dir: s.Dir(), Name: k.Name + ".stdout", MaxFiles: 3},
		Stderr:     proc.LogFiles{Dir: s.Dir(), Name: k.Name + ".stderr", MaxFiles: 3},
		StatusFile: s.StatusFile(k.Name),
		// The agent's tasks outlive it; the next agent takes them over.
		LeaveOrphans: k.isAgent(),
	})
}
