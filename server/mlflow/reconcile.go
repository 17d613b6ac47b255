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

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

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
	case last.Awaited() != "": // the request was withdrawn
		last.Problem = ""
		last.Waiting = ""
		return s.save(ctx, new(state.PutModelLink), last)
	}
	return nil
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
	move.MayRunIn = []string{s.link.Namespace} // see checkCode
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
		snap := s.cfg.Store.State().Snapshot()
		if warnings := snap.MoveWarnings(snap.LatestAliasMove(nil, s.link.Model, s.alias)); warnings != nil {
			s.tag(ctx, s.remote.Version, tagWarning, strings.Join(warnings, "\n"))
		}
		s.tag(ctx, s.remote.Version, tagResult, "accepted as @"+s.alias)
	}
	return refusalOf(err)
}

// await starts the evaluations that a request waits for. Their end changes the model, so the request is then repeated.
// The link records the wait, so that a failed evaluation is repeated only for a new request.
func (s *aliasSync) await(ctx context.Context, version uint64, last cluster.LinkedAlias) error {
	isNew := last.Awaited() != s.remote.Version
	err := s.cfg.Await(ctx, s.link.Model, s.alias, version, isNew)
	if cluster.CodeOf(err) != cluster.CodePending {
		return refusalOf(err)
	}
	s.tag(ctx, s.remote.Version, tagResult, "waiting: "+err.Error())
	if !isNew {
		return nil
	}
	last.Waiting = s.remote.Version
	last.Problem = "MLflow's version " + last.Waiting + " waits for an evaluation"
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
	if v := s.imported(); v != nil {
		return v.Version, nil
	}

	imported := &cluster.MLflowImport{Namespace: s.link.Namespace, Name: s.link.Name, From: s.remote.id()}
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
