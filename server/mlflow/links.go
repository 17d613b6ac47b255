package mlflow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	// maxReconciles limits the links that are reconciled at once, in the region and in one namespace.
	maxReconciles          = 4
	maxNamespaceReconciles = 2
	// maxAliases limits the aliases of a registered model that a link follows.
	maxAliases = 64
	// maxRetryPause limits the pause after a failed reconciliation, which may have downloaded a large model.
	maxRetryPause = 30 * time.Second
	// pageSize is MLflow's limit on the results of one search. maxPages limits one poll.
	pageSize = 1000
	maxPages = 20
)

// A registeredModel is a model in MLflow's registry.
type registeredModel struct {
	Name    string
	Created int64 `json:"creation_timestamp"`
	Updated int64 `json:"last_updated_timestamp"` // changes with the versions, but not with the aliases
	Aliases []struct{ Alias, Version string }
}

// A version is a version in MLflow's registry.
type version struct {
	Version, Source, Status string
	Created                 int64  `json:"creation_timestamp"`
	RunID                   string `json:"run_id"`
	Tags                    []tag
}

func (v *version) id() cluster.MLflowVersion {
	if v == nil {
		return cluster.MLflowVersion{}
	}
	return cluster.MLflowVersion{Version: v.Version, Source: v.Source, Created: v.Created}
}

// A poller notices the links that have changed on either side, and starts their reconciliation. Each namespace and each
// link has its own goroutine, so a large workspace or a long import does not delay the others.
type poller struct {
	*Bridge
	wg *sync.WaitGroup

	mu          sync.Mutex
	polling     map[string]bool   // namespaces
	reconciling map[string]string // namespaces, by model
	progress    map[string]linkProgress
}

type linkProgress struct {
	settled string // both sides as they were before the last successful reconciliation
	pause   time.Duration
	retry   time.Time
}

func newPoller(b *Bridge, wg *sync.WaitGroup) *poller {
	return &poller{
		Bridge: b, wg: wg,
		polling: map[string]bool{}, reconciling: map[string]string{}, progress: map[string]linkProgress{},
	}
}

// poll starts to poll each namespace that has links, unless it is still busy.
func (p *poller) poll(ctx context.Context) {
	snap := p.cfg.Store.State().Snapshot()
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.progress, func(model string, _ linkProgress) bool { return snap.ModelLink(nil, model) == nil })
	for _, l := range snap.ModelLinks() {
		if p.polling[l.Namespace] {
			continue
		}
		p.polling[l.Namespace] = true
		p.wg.Go(func() {
			start := time.Now()
			p.pollNamespace(ctx, l.Namespace)
			sleep.For(ctx, min(time.Since(start), pollInterval)) // leaves a busy MLflow some time for others
			p.mu.Lock()
			defer p.mu.Unlock()
			delete(p.polling, l.Namespace)
		})
	}
}

func (p *poller) pollNamespace(ctx context.Context, namespace string) {
	models, err := p.registeredModels(ctx, namespace)
	snap := p.cfg.Store.State().Snapshot()
	for _, l := range snap.ModelLinks() {
		switch m := snap.Model(nil, l.Model); {
		case l.Namespace != namespace:
		case err != nil:
			p.start(l, "", func() error { return p.report(ctx, l.Model, err) })
		default:
			sides := fmt.Sprint(models[l.Name], l.ModifyIndex, cmp.Or(m, new(cluster.Model)).ModifyIndex)
			p.start(l, sides, func() error { return p.reconcile(ctx, l.Model) })
		}
	}
}

// registeredModels returns a workspace's linked models by name. Of too many aliases, it keeps only one too many.
func (b *Bridge) registeredModels(ctx context.Context, namespace string) (map[string]registeredModel, error) {
	if err := b.ensureWorkspace(ctx, namespace); err != nil {
		return nil, err
	}
	linked := map[string]bool{}
	for _, l := range b.cfg.Store.State().Snapshot().ModelLinks() {
		if l.Namespace == namespace {
			linked[l.Name] = true
		}
	}

	models := map[string]registeredModel{}
	query := object{"max_results": pageSize}
	for range maxPages {
		var page struct {
			Models []registeredModel `json:"registered_models"`
			Next   string            `json:"next_page_token"`
		}
		if err := b.call(ctx, namespace, http.MethodGet, "registered-models/search", query, &page); err != nil {
			return nil, err
		}
		for _, m := range page.Models {
			if linked[m.Name] {
				m.Aliases = slices.Clone(m.Aliases[:min(len(m.Aliases), maxAliases+1)])
				models[m.Name] = m
			}
		}
		if query["page_token"] = page.Next; page.Next == "" {
			return models, nil
		}
	}
	return nil, fmt.Errorf("the workspace has more than %d registered models: delete some", maxPages*pageSize)
}

// start runs work for a link in the background, unless both sides are as they were when it last succeeded. It also does
// nothing if a limit is reached; a later poll then starts it.
func (p *poller) start(l *cluster.ModelLink, sides string, work func() error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	siblings := 0
	for _, namespace := range p.reconciling {
		if namespace == l.Namespace {
			siblings++
		}
	}
	last := p.progress[l.Model]
	full := len(p.reconciling) >= maxReconciles || siblings >= maxNamespaceReconciles
	unchanged := sides != "" && sides == last.settled && (last.pause == 0 || time.Now().Before(last.retry))
	if full || unchanged || p.reconciling[l.Model] != "" {
		return
	}

	p.reconciling[l.Model] = l.Namespace
	p.wg.Go(func() {
		next := linkProgress{settled: sides}
		if work() != nil {
			next.pause = min(max(2*last.pause, pollInterval), maxRetryPause)
			next.retry = time.Now().Add(next.pause)
		}
		p.mu.Lock()
		defer p.mu.Unlock()
		p.progress[l.Model] = next
		delete(p.reconciling, l.Model)
	})
}

// report records why a link cannot be reconciled now. A nil problem marks the link as reconciled.
func (b *Bridge) report(ctx context.Context, model string, problem error) error {
	snap := b.cfg.Store.State().Snapshot()
	old := snap.ModelLink(nil, model)
	if old == nil || ctx.Err() != nil {
		return nil
	}
	l := *old
	l.Problem = ""
	if problem != nil {
		l.Problem = fmt.Sprintf("%.1000s", problem)
	}
	if problem == nil || errors.Is(problem, errNotRegistered) {
		l.Synced = true
		l.Epoch = snap.Epoch(nil)
	}
	if l.Problem == old.Problem && l.Synced == old.Synced && l.Epoch == old.Epoch {
		return nil
	}
	if problem != nil && old.Problem == "" {
		b.cfg.Logger.Warn("cannot reconcile a model with MLflow; retrying", "model", model, "error", problem)
	}
	_, err := b.cfg.Store.Apply(ctx, &state.PutModelLink{Link: &l})
	return err
}

var errNotRegistered = errors.New("MLflow has no such registered model; the aliases stay as they are until it has")

// reconcile brings the aliases of a linked model and its registered model into agreement, and records the result.
func (b *Bridge) reconcile(ctx context.Context, model string) error {
	err := b.reconcileAliases(ctx, model)
	if reportErr := b.report(ctx, model, err); errors.Is(err, errNotRegistered) || err == nil {
		return reportErr
	}
	return err
}

func (b *Bridge) reconcileAliases(ctx context.Context, model string) error {
	snap := b.cfg.Store.State().Snapshot()
	l := snap.ModelLink(nil, model)
	if l == nil {
		return nil
	}
	if err := snap.CheckModelLink(l); err != nil {
		return err
	}
	var got struct {
		Model registeredModel `json:"registered_model"`
	}
	err := b.call(ctx, l.Namespace, http.MethodGet, "registered-models/get", object{"name": l.Name}, &got)
	if hasCode(err, codeMissing) {
		return errNotRegistered
	}
	if err != nil {
		return err
	}
	if n := len(got.Model.Aliases); n > maxAliases {
		return fmt.Errorf("the registered model has %d aliases, but a link follows at most %d: delete some", n, maxAliases)
	}

	names := slices.Collect(maps.Keys(l.Aliases))
	for _, a := range got.Model.Aliases {
		names = append(names, a.Alias)
	}
	if m := snap.Model(nil, model); m != nil {
		names = slices.AppendSeq(names, maps.Keys(m.Aliases))
	}
	slices.Sort(names)
	var errs []error
	for _, alias := range slices.Compact(names) {
		if err := b.reconcileAlias(ctx, l, got.Model, alias); err != nil {
			errs = append(errs, fmt.Errorf("alias %q: %w", alias, err))
		}
	}
	if err := b.publishEvaluations(ctx, l); err != nil {
		errs = append(errs, fmt.Errorf("log the evaluations: %w", err))
	}
	return errors.Join(errs...)
}

// An aliasSync is one reconciliation of one alias.
type aliasSync struct {
	*Bridge
	link   *cluster.ModelLink
	alias  string
	local  uint64   // the alias's version here; 0 if there is none
	remote *version // the alias's version in MLflow; nil if there is none
}

// reconcileAlias compares an alias on both sides with what the link remembers. A change in MLflow is a request, which
// is applied or refused. A change here, and a refusal, are written back.
func (b *Bridge) reconcileAlias(
	ctx context.Context, started *cluster.ModelLink, registered registeredModel, alias string,
) (err error) {
	s := aliasSync{Bridge: b, link: started, alias: alias}
	if s.remote, err = s.readAlias(ctx); err != nil {
		return err
	}
	snap := b.cfg.Store.State().Snapshot()
	if s.link = snap.ModelLink(nil, started.Model); s.link == nil || s.link.CreateIndex != started.CreateIndex {
		return nil
	}
	if m := snap.Model(nil, s.link.Model); m != nil {
		s.local = m.Aliases[alias]
	}

	last := s.link.Aliases[alias]
	switch {
	case s.remote.id() != last.MLflow && s.local != 0 && s.link.PromotedSince(snap.Epoch(nil)):
		return s.writeBack(ctx, "replaced after a promotion, because MLflow may have lost its last changes")
	case s.remote == nil && last.MLflow.Version != "" && registered.Created > last.MLflow.Created:
		return s.writeBack(ctx, "") // nobody has deleted the alias: the model was lost, and is registered again
	case s.remote.id() != last.MLflow:
		err := s.request(ctx, registered, last)
		if refused, ok := errors.AsType[refusal](err); ok {
			return s.refuse(ctx, refused)
		}
		return err
	case s.local != last.Version:
		return s.writeBack(ctx, undone(snap, s.link.Model, alias, last.Version))
	case strings.HasSuffix(last.Problem, waitsText): // the request was withdrawn
		last.Problem = ""
		return s.save(ctx, new(state.PutModelLink), last)
	}
	return nil
}

// Summary describes the links in one line for the status of the backup. It returns "" if there are none.
func Summary(snap *state.Snapshot) string {
	const maxNames = 10
	var waiting, lacking []string
	links := snap.ModelLinks()
	for _, l := range links {
		if !l.Synced || l.Problem != "" || l.PromotedSince(snap.Epoch(nil)) {
			waiting = append(waiting, l.Model)
		}
		for _, name := range slices.Sorted(maps.Keys(l.Aliases)) {
			if a := l.Aliases[name]; a.Version != 0 && a.MLflow.Version == "" {
				lacking = append(lacking, l.Model+"@"+name)
			}
		}
	}
	if len(links) == 0 {
		return ""
	}

	text := fmt.Sprintf("%d of %d linked models are reconciled", len(links)-len(waiting), len(links))
	add := func(what string, names []string) {
		if len(names) > maxNames {
			names = append(names[:maxNames], "and others")
		}
		if len(names) > 0 {
			text += "; " + what + " " + strings.Join(names, ", ")
		}
	}
	add("see `rxvision model link` for", waiting)
	add("MLflow lacks the versions of", lacking)
	return text
}

// A refusal is the reason why a request can never succeed. Any other error leads to a retry.
type refusal struct{ error }

func refusef(format string, args ...any) error { return refusal{fmt.Errorf(format, args...)} }

// refusalOf turns an error of the registry or the state machine into a refusal, if a retry cannot help.
func refusalOf(err error) error {
	switch cluster.CodeOf(err) {
	case cluster.CodeInvalid, cluster.CodeTooLarge, cluster.CodeForbidden:
		return refusal{err}
	}
	return err
}

// readAlias returns the version that the alias points at in MLflow, or nil. MLflow responds alike to a missing alias
// and to one whose name it refuses.
func (s *aliasSync) readAlias(ctx context.Context) (*version, error) {
	if s.alias == "latest" { // MLflow resolves this name without having such an alias
		return nil, nil
	}
	v, err := s.readVersion(ctx, "registered-models/alias", object{"name": s.link.Name, "alias": s.alias})
	if hasCode(err, codeInvalid) {
		return nil, nil
	}
	return v, err
}

func (s *aliasSync) readVersion(ctx context.Context, path string, query object) (*version, error) {
	var got struct {
		Version *version `json:"model_version"`
	}
	err := s.call(ctx, s.link.Namespace, http.MethodGet, path, query, &got)
	return got.Version, err
}

// exists reports whether MLflow still has a version, and has not given its number to another.
func (s *aliasSync) exists(ctx context.Context, id cluster.MLflowVersion) (bool, error) {
	v, err := s.readVersion(ctx, "model-versions/get", object{"name": s.link.Name, "version": id.Version})
	if hasCode(err, codeMissing) {
		return false, nil
	}
	return v.id() == id, err
}

// lost reports whether MLflow has gone back to a time before it had a version. A deleted version is not lost: deleting
// updates the registered model's timestamp, and keeps the number from being used again.
func (s *aliasSync) lost(ctx context.Context, registered registeredModel, id cluster.MLflowVersion) (bool, error) {
	v, err := s.readVersion(ctx, "model-versions/get", object{"name": s.link.Name, "version": id.Version})
	if hasCode(err, codeMissing) {
		return registered.Updated < id.Created, nil
	}
	return v.id() != id, err
}

// errMoved ends a reconciliation whose alias has moved in MLflow meanwhile. The next one handles that move.
var errMoved = errors.New("it has moved again in MLflow")

// unmoved returns errMoved if the alias has moved in MLflow since it was read.
func (s *aliasSync) unmoved(ctx context.Context) error {
	now, err := s.readAlias(ctx)
	if err == nil && now.id() != s.remote.id() {
		return errMoved
	}
	return err
}

// request applies a change that was made in MLflow.
func (s *aliasSync) request(ctx context.Context, registered registeredModel, last cluster.LinkedAlias) error {
	move := &state.SetAlias{Alias: s.alias, By: "MLflow", Expect: &s.local}
	cmd := &state.PutModelLink{}
	if s.remote != nil {
		if err := cluster.ValidAlias(s.alias); err != nil {
			return refusal{err}
		}
		if s.remote.Created < last.MLflow.Created && last.Version != 0 {
			if lost, err := s.lost(ctx, registered, last.MLflow); err != nil || lost {
				return cmp.Or(err, refusef("MLflow has lost the newer version %s, as after a restore: "+
					"set the alias again to serve the older one", last.MLflow.Version))
			}
		}
		var err error
		if move.Version, err = s.importVersion(ctx); err != nil {
			return err
		}
		if err := s.unmoved(ctx); err != nil {
			return err
		}
	}

	if move.Version != s.local {
		cmd.Move = move
	}
	err := s.save(ctx, cmd, cluster.LinkedAlias{Version: move.Version, MLflow: s.remote.id()})
	if cluster.CodeOf(err) == cluster.CodePending {
		return s.await(ctx, move.Version, last)
	}
	if s.remote == nil && cluster.CodeOf(err) == cluster.CodeConflict { // a job follows the alias
		return refusal{err}
	}
	if err == nil && s.remote != nil {
		s.cfg.Logger.Info("alias moved in MLflow", "model", s.link.Model, "alias", s.alias, "version", move.Version)
		s.tag(ctx, s.remote.Version, tagResult, "accepted as @"+s.alias)
	}
	return refusalOf(err)
}

// waitsText ends the problem of an alias whose request waits.
const waitsText = " waits for an evaluation"

// await starts the evaluations that a request waits for. Their end changes the model, so the request is then repeated.
// The link records the wait, so that a failed evaluation is repeated only for a new request.
func (s *aliasSync) await(ctx context.Context, version uint64, last cluster.LinkedAlias) error {
	waits := "MLflow's version " + s.remote.Version + waitsText
	err := s.cfg.Await(ctx, s.link.Model, s.alias, version, last.Problem != waits)
	if cluster.CodeOf(err) != cluster.CodePending {
		return refusalOf(err)
	}
	s.tag(ctx, s.remote.Version, tagResult, "waiting: "+err.Error())
	last.Problem = waits
	return s.save(ctx, new(state.PutModelLink), last)
}

// save applies cmd with the alias's new state. It is rejected if the link has changed since it was read.
func (s *aliasSync) save(ctx context.Context, cmd *state.PutModelLink, now cluster.LinkedAlias) error {
	l := *s.link
	l.Aliases = map[string]cluster.LinkedAlias{}
	maps.Copy(l.Aliases, s.link.Aliases)
	l.Aliases[s.alias] = now
	if now.Version == 0 && now.MLflow.Version == "" && (now.Problem == "" || len(l.Aliases) > 2*maxAliases) {
		delete(l.Aliases, s.alias)
	}
	if cmd.Move == nil && cmd.Import == nil && reflect.DeepEqual(l.Aliases, s.link.Aliases) {
		return nil
	}
	cmd.Link = &l
	if _, err := s.cfg.Store.Apply(ctx, cmd); err != nil {
		return err
	}
	s.link = cmp.Or(s.cfg.Store.State().Snapshot().ModelLink(nil, l.Model), s.link)
	return nil
}

// refuse records a refusal, and puts the alias in MLflow back.
func (s *aliasSync) refuse(ctx context.Context, why refusal) error {
	text := fmt.Sprintf("refused: %.1000s", why)
	s.cfg.Logger.Warn("refused a move of an alias in MLflow", "model", s.link.Model, "alias", s.alias, "error", why)
	// Aliases that predate the link, and those whose names only MLflow allows, have other uses.
	if !s.link.Synced || cluster.ValidAlias(s.alias) != nil {
		return s.save(ctx, new(state.PutModelLink), cluster.LinkedAlias{
			Version: s.local, MLflow: s.remote.id(), Problem: text,
		})
	}
	return s.writeBack(ctx, text)
}

// undone returns why an alias has left a version, if that was a rollback, or else "".
func undone(snap *state.Snapshot, model, alias string, from uint64) string {
	for _, move := range snap.AliasMoves(nil, model) {
		switch {
		case move.Alias != alias:
		case move.Kind == cluster.MoveRollback && move.From == from:
			return "rolled back by " + cmp.Or(move.By, "a user")
		case move.To == from && move.Status == cluster.MoveRolledBack:
			failed := func(r *cluster.AliasRollout) bool { return r.Owner && r.Status == cluster.MoveFailed }
			if i := slices.IndexFunc(move.Rollouts, failed); i >= 0 {
				return fmt.Sprintf("rolled back: job %s: %.500s", move.Rollouts[i].JobID, move.Rollouts[i].Description)
			}
			return "rolled back"
		case move.To == from:
			return ""
		}
	}
	return ""
}

// writeBack points the alias in MLflow at the version that is served. If MLflow lacks that version, it deletes the
// alias there. A reason is also written to the version that loses the alias.
func (s *aliasSync) writeBack(ctx context.Context, reason string) error {
	now := cluster.LinkedAlias{Version: s.local, Problem: reason}
	if v := s.cfg.Store.State().Snapshot().ModelVersion(nil, s.link.Model, s.local); v != nil {
		for _, imported := range slices.Backward(v.MLflow) {
			if now.MLflow.Version != "" || imported.Namespace != s.link.Namespace || imported.Name != s.link.Name {
				continue
			}
			kept, err := s.exists(ctx, imported.From)
			if err != nil {
				return err
			}
			if kept {
				now.MLflow = imported.From
			}
		}
	}
	if reason != "" && s.remote != nil {
		now.Problem = fmt.Sprintf("MLflow's version %s was %s", s.remote.Version, reason)
		s.tag(ctx, s.remote.Version, tagResult, reason)
	}

	if now.MLflow != s.remote.id() {
		if err := s.unmoved(ctx); err != nil { // MLflow has no check-and-set, so this only narrows the race
			return err
		}
		method, body := http.MethodDelete, object{"name": s.link.Name, "alias": s.alias}
		if now.MLflow.Version != "" {
			method = http.MethodPost
			body["version"] = now.MLflow.Version
		}
		err := s.call(ctx, s.link.Namespace, method, "registered-models/alias", body, nil)
		if hasCode(err, codeInvalid) { // only rxvision allows the name
			now = cluster.LinkedAlias{Version: s.local, MLflow: s.remote.id(), Problem: err.Error()}
		} else if err != nil {
			return err
		}
	}
	return s.save(ctx, new(state.PutModelLink), now)
}

// tag sets a tag of a version in MLflow. Tags only inform, so a failure is logged and not retried.
func (s *aliasSync) tag(ctx context.Context, version, key, value string) {
	body := object{"name": s.link.Name, "version": version, "key": key, "value": value}
	if err := s.call(ctx, s.link.Namespace, http.MethodPost, "model-versions/set-tag", body, nil); err != nil {
		s.cfg.Logger.Warn("cannot tag a version in MLflow", "model", s.link.Model, "error", err)
	}
}

// importVersion returns the number of the version that has the files of s.remote. If there is none, it imports them.
// Files that change in MLflow after their import thus have no effect.
func (s *aliasSync) importVersion(ctx context.Context) (uint64, error) {
	imported := &cluster.MLflowImport{Namespace: s.link.Namespace, Name: s.link.Name, From: s.remote.id()}
	for _, v := range s.cfg.Store.State().Snapshot().ModelVersions(nil, s.link.Model) {
		for _, known := range v.MLflow {
			if known.Namespace == imported.Namespace && known.Name == imported.Name && known.From == imported.From {
				return v.Version, nil
			}
		}
	}

	origin, err := s.trace(ctx, imported)
	if err != nil {
		return 0, err
	}
	v, err := s.push(ctx, origin)
	if err != nil {
		return 0, err
	}
	cmd := &state.PutModelLink{Import: imported, ImportVersion: v.Version}
	if err := s.save(ctx, cmd, s.link.Aliases[s.alias]); err != nil {
		return 0, err
	}
	s.tag(ctx, s.remote.Version, tagVersion, s.link.Model+":"+strconv.FormatUint(v.Version, 10))
	return v.Version, nil
}
