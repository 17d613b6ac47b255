package capacity

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	// roundPause is the least time between two rounds. It limits the load on a busy region.
	roundPause = 500 * time.Millisecond
	// pollInterval is the time between two lists of the cloud's groups, and the longest wait for a change in demand.
	pollInterval = 5 * time.Second
	// reportInterval is the longest time between two reports.
	reportInterval = time.Minute
	// callTimeout limits each call to the servers or the cloud.
	callTimeout = 30 * time.Second
	// drainDeadline is how long a node's system jobs may take to stop.
	drainDeadline = 2 * time.Minute
	// drainMessage precedes the reason in the record of a drain.
	drainMessage = "rxvision node autoscale: "
)

var errReplaced = errors.New("the stored state has changed, so another controller may have taken over")

// Config configures a Controller. All fields but DryRun are required.
type Config struct {
	Name       string // identifies the controller in its reports
	Client     *client.Client
	Cloud      Cloud
	Policy     Policy
	DryRun     bool // log the actions instead of taking them, without the lock
	Log        *slog.Logger
	Registerer prometheus.Registerer
}

// A Controller adds and removes nodes. Several may run for one region; the holder of a lock acts.
type Controller struct {
	cfg       Config
	variables variables
	metrics   *metrics
	lastError string
}

// NewController returns a controller. Call Run to start it.
func NewController(cfg Config) *Controller {
	return &Controller{cfg: cfg, variables: variables{cfg.Client}, metrics: newMetrics(cfg.Registerer)}
}

// Run acts whenever the controller holds the lock, until ctx is done. It logs errors and tries again.
func (c *Controller) Run(ctx context.Context) error {
	for ctx.Err() == nil {
		if c.cfg.DryRun {
			c.note(ctx, (&term{Controller: c, ledger: newLedger()}).run(ctx))
		} else {
			c.note(ctx, c.lead(ctx))
		}
		sleep.For(ctx, lockInterval)
	}
	return nil
}

// note counts an error, and logs it unless it repeats the previous one.
func (c *Controller) note(ctx context.Context, err error) {
	previous := c.lastError
	c.lastError = ""
	if err == nil || ctx.Err() != nil {
		return
	}
	c.metrics.errors.Inc()
	if c.lastError = err.Error(); c.lastError != previous {
		c.cfg.Log.Error("cannot scale the node groups; retrying", "error", err)
	}
}

// lead runs one term if the lock is free.
func (c *Controller) lead(ctx context.Context) error {
	requested := time.Now()
	lock, err := c.variables.acquire(ctx)
	if lock == nil {
		return err
	}
	c.cfg.Log.Info("acquired the lock; this controller acts now")
	g, held := errgroup.WithContext(ctx)
	g.Go(func() error { return c.variables.keep(held, lock, requested) })
	g.Go(func() error {
		t, err := c.takeOver(held)
		if err != nil {
			return err
		}
		return t.run(held)
	})
	err = g.Wait()
	last, cancel := context.WithTimeout(context.WithoutCancel(ctx), lockInterval)
	defer cancel()
	if err := c.variables.release(last, lock); err != nil {
		c.cfg.Log.Debug("cannot release the lock; it will expire", "error", err)
	}
	return err
}

// A term is the time during which a controller holds the lock.
type term struct {
	*Controller
	ledger      *ledger
	stored      string // the ledger as the servers have it
	storedIndex uint64
	demandIndex uint64
	groups      []*Group // as the cloud listed them
	listed      time.Time
	status      Status
	published   Report
	logged      []Action // in a dry run: the previous actions, without reasons
}

// takeOver loads the ledger and writes it back, which makes all later writes of the previous controller fail.
func (c *Controller) takeOver(ctx context.Context) (*term, error) {
	v, err := c.variables.get(ctx, statePath)
	if err != nil {
		return nil, err
	}
	t := &term{Controller: c, ledger: newLedger(), storedIndex: v.ModifyIndex}
	if err := json.Unmarshal([]byte(v.Items[itemName]), t.ledger); err != nil && v.Items != nil {
		c.cfg.Log.Warn("cannot decode the stored state; starting without it", "error", err)
		t.ledger = newLedger()
	}
	return t, t.save(ctx, true)
}

// save stores the ledger if it has changed or if always is set.
func (t *term) save(ctx context.Context, always bool) error {
	text, err := t.ledger.encode()
	if err != nil || text == t.stored && !always {
		return err
	}
	err = t.variables.put(ctx, statePath, text, &t.storedIndex)
	if cluster.CodeOf(err) == cluster.CodeConflict {
		return errReplaced
	}
	if err == nil {
		t.stored = text
	}
	return err
}

// run repeats rounds until ctx is done or another controller has taken over.
func (t *term) run(ctx context.Context) error {
	t.metrics.active.Set(1)
	defer t.metrics.active.Set(0)
	defer t.metrics.show(Status{})
	guard := panics.NewGuard(t.cfg.Log) // a panic counts as an error of the round
	for ctx.Err() == nil {
		err := guard.Catch("node autoscaling", nil, func() error { return t.round(ctx) })
		if errors.Is(err, errReplaced) {
			return err
		}
		t.note(ctx, errors.Join(err, t.publish(ctx, err)))
		if err != nil {
			sleep.For(ctx, time.Second)
		}
		sleep.For(ctx, roundPause)
	}
	return nil
}

// round waits for a change in demand, plans, and acts.
func (t *term) round(ctx context.Context) error {
	demand, err := t.awaitDemand(ctx)
	if err != nil {
		return fmt.Errorf("read the demand: %w", err)
	}
	polled := time.Since(t.listed) >= pollInterval
	if polled {
		call, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		if t.groups, err = t.cfg.Cloud.Groups(call); err != nil {
			return fmt.Errorf("list the node groups: %w", err)
		}
		t.listed = time.Now()
	}
	now := time.Now()
	groups := t.ledger.correct(t.groups, now)
	result := Plan(Input{Now: now, Policy: t.cfg.Policy, Groups: groups, Demand: demand}, &t.ledger.Memory)
	t.status = result.Status
	t.metrics.show(result.Status)
	if t.cfg.DryRun {
		t.logDryRun(result.Actions)
		return nil
	}
	actions := result.Actions
	for _, a := range actions {
		if a.Verb == Resize {
			t.ledger.Sizes[a.Group] = &sizeRequest{Size: a.Size, At: now}
		}
	}
	if polled {
		actions = append(t.retries(now), actions...)
	}
	// The ledger is written first. The next controller then knows of every request, and a replaced one makes none.
	if err := t.save(ctx, len(actions) > 0); err != nil {
		return err
	}
	var errs []error
	for _, a := range actions {
		errs = append(errs, t.act(ctx, a, groups))
	}
	return errors.Join(append(errs, t.save(ctx, false))...)
}

// awaitDemand returns the demand once it has changed, or when the next poll is due.
func (t *term) awaitDemand(ctx context.Context) (*Demand, error) {
	wait := max(time.Until(t.listed.Add(pollInterval)), time.Millisecond)
	ctx, cancel := context.WithTimeout(ctx, wait+callTimeout)
	defer cancel()
	query := url.Values{"index": {strconv.FormatUint(t.demandIndex, 10)}, "wait": {wait.String()}}
	demand := new(Demand)
	if err := t.cfg.Client.Call(ctx, http.MethodGet, []string{"operator", "demand"}, query, nil, demand); err != nil {
		return nil, err
	}
	t.demandIndex = demand.Index
	return demand, nil
}

// retries returns the requests from before now that the cloud has not accepted.
func (t *term) retries(now time.Time) (actions []Action) {
	for _, name := range slices.Sorted(maps.Keys(t.ledger.Sizes)) {
		if r := t.ledger.Sizes[name]; !r.Accepted && !r.At.Equal(now) {
			actions = append(actions, Action{Verb: Resize, Group: name, Size: r.Size, Reason: "retry"})
		}
	}
	return actions
}

// act takes one action and records its effect in the ledger.
func (t *term) act(ctx context.Context, a Action, groups []*Group) (err error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	node := func(route string, body map[string]any) error {
		return t.cfg.Client.Call(ctx, http.MethodPut, []string{"node", a.Node, route}, nil, body, nil)
	}
	switch a.Verb {
	case Resize:
		err = t.resize(ctx, a)
	case Cordon:
		err = node("eligibility", map[string]any{"Eligibility": cluster.NodeIneligible})
	case Uncordon:
		err = node("eligibility", map[string]any{"Eligibility": cluster.NodeEligible})
	case Drain:
		err = node("drain", map[string]any{
			"DrainSpec": map[string]any{"Deadline": drainDeadline},
			"Meta":      map[string]string{"message": drainMessage + a.Reason},
		})
	case Move: // without a deadline, so that nothing is ever stopped by force
		err = node("drain", map[string]any{
			"DrainSpec": map[string]any{},
			"Meta":      map[string]string{"message": drainMessage + a.Reason, cluster.DrainMetaMove: "true"},
		})
	case Terminate:
		if len(t.ledger.Terminated) >= maxTerminations {
			return nil // a later round plans it again
		}
		err = t.terminate(ctx, a, groups[slices.IndexFunc(groups, func(g *Group) bool { return g.Name == a.Group })])
	case Purge:
		err = node("purge", map[string]any{})
	}
	if err != nil {
		t.metrics.actions.WithLabelValues(string(a.Verb), "failed").Inc()
		return fmt.Errorf("%s in group %s: %w", a.Verb, a.Group, err)
	}
	t.metrics.actions.WithLabelValues(string(a.Verb), "ok").Inc()
	t.cfg.Log.Info("action taken", a.attributes()...)
	return nil
}

func (t *term) resize(ctx context.Context, a Action) error {
	r := t.ledger.Sizes[a.Group]
	if r.err = t.cfg.Cloud.Resize(ctx, a.Group, a.Size); r.err == nil {
		r.Accepted = true
		r.At = time.Now()
	}
	return r.err
}

func (t *term) terminate(ctx context.Context, a Action, g *Group) error {
	if err := t.cfg.Cloud.Terminate(ctx, a.Group, a.Instance); err != nil {
		return err
	}
	now := time.Now()
	t.ledger.Terminated[a.Instance] = now
	if t.ledger.Sizes[g.Name] == nil {
		t.ledger.Sizes[g.Name] = &sizeRequest{Size: g.Size, Accepted: true}
	}
	r := t.ledger.Sizes[g.Name]
	r.Size = max(r.Size-1, g.MinSize)
	r.At = now
	return nil
}

// attributes returns the action's fields for a log.
func (a Action) attributes() []any {
	if a.Verb == Resize {
		return []any{"action", a.Verb, "group", a.Group, "size", a.Size, "reason", a.Reason}
	}
	return []any{"action", a.Verb, "group", a.Group, "instance", a.Instance, "node", a.Node, "reason", a.Reason}
}

// logDryRun logs the actions that the previous round did not have.
func (t *term) logDryRun(actions []Action) {
	previous := t.logged
	t.logged = nil
	for _, a := range actions {
		key := a
		key.Reason = ""
		if !slices.Contains(previous, key) {
			t.cfg.Log.Info("dry run: action skipped", a.attributes()...)
		}
		t.logged = append(t.logged, key)
	}
}

// publish stores a report if the status has changed or the last report is old.
func (t *term) publish(ctx context.Context, failure error) error {
	r := Report{Controller: t.cfg.Name, Time: t.published.Time, Status: t.status}
	if failure != nil {
		r.Error = clip(failure.Error())
	}
	interval := pollInterval
	if reflect.DeepEqual(r, t.published) {
		interval = reportInterval
	}
	if t.cfg.DryRun || time.Since(r.Time) < interval {
		return nil
	}
	r.Time = time.Now()
	text, err := r.encode()
	if err != nil {
		return err
	}
	t.published = r
	return t.variables.put(ctx, statusPath, text, nil)
}

// clip shortens an error message so that many of them fit into a variable.
func clip(message string) string { return fmt.Sprintf("%.300s", message) }
