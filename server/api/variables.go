package api

import (
	"cmp"
	"errors"
	"net/http"
	"strconv"
	"time"

	"github.com/google/uuid"
	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// Limits on locks. Nomad's minimum TTL is 10 s.
const (
	minLockTTL = time.Second
	maxLockTTL = 24 * time.Hour // also limits the lock delay
	maxLockID  = 128            // bytes
)

// Query parameters that select a lock operation.
const (
	lockAcquire = "lock-acquire"
	lockRenew   = "lock-renew"
	lockRelease = "lock-release"
)

// showVariable returns a variable without its items. The ID of a lock lets its holder write, so only management tokens
// and the holder see it.
func (r *request) showVariable(v *cluster.Variable, heldLock string) *nomad.Variable {
	out := &nomad.Variable{
		Namespace: v.Namespace, Path: v.Path, CreateTime: v.CreateTime, ModifyTime: v.ModifyTime,
		CreateIndex: v.CreateIndex, ModifyIndex: v.ModifyIndex,
	}
	if l := v.Lock; l != nil {
		out.Lock = &nomad.VariableLock{TTL: l.TTL.String(), LockDelay: l.Delay.String()}
		if r.caller.ACL.IsManagement() || l.ID == heldLock {
			out.Lock.ID = l.ID
		}
	}
	return out
}

func (r *request) variableMetadata(v *cluster.Variable, heldLock string) *nomad.VariableMetadata {
	shown := r.showVariable(v, heldLock)
	meta := shown.Metadata()
	meta.Lock = shown.Lock
	return meta
}

// visibleVariables returns the variables of the request's namespace that the caller may list.
func (r *request) visibleVariables(snap *state.Snapshot, ws state.WatchSet, prefix string) []*cluster.Variable {
	return filter(snap.Variables(ws, r.namespace, prefix), func(v *cluster.Variable) bool {
		return r.may(acl.VariablesList, v.Namespace, v.Path)
	})
}

func (s *Server) listVariables(r *request) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		return query.List[*cluster.Variable]{
			Items:  r.visibleVariables(snap, ws, r.opts.Prefix),
			Index:  nonzeroIndex(snap, state.TableVariables),
			Order:  query.ByName(func(v *cluster.Variable) string { return v.Namespace + "." + v.Path }),
			Render: func(v *cluster.Variable) any { return r.variableMetadata(v, "") },
		}.Page(r.opts)
	})
}

func searchVariables(r *request, snap *state.Snapshot, prefix string) (paths []string) {
	for _, v := range r.visibleVariables(snap, nil, prefix) {
		paths = append(paths, v.Path)
	}
	return paths
}

func (s *Server) readVariable(r *request) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		v := snap.Variable(ws, r.namespace, r.params["path"])
		if v == nil {
			return query.Result{Index: nonzeroIndex(snap, state.TableVariables), Err: notFound("variable not found")}
		}
		out := r.showVariable(v, "")
		var err error
		out.Items, err = s.itemsFor(r, snap, v)
		return query.Result{Body: out, Index: v.ModifyIndex, Err: err}
	})
}

// itemsFor decrypts a variable, unless the caller is a task that was asked to stop before the variable was written.
func (s *Server) itemsFor(r *request, snap *state.Snapshot, v *cluster.Variable) (map[string]string, error) {
	if task := r.caller.Task; task != nil && snap.StoppedBefore(task.AllocID, v.ModifyIndex) {
		return nil, cluster.Errorf(cluster.CodeForbidden,
			"Permission denied: variable %q has changed since this task was asked to stop", v.Path)
	}
	return s.cfg.Keyring.Decrypt(snap, v)
}

// checkIndex returns the request's cas parameter, or nil.
func (r *request) checkIndex() (*uint64, error) {
	if !r.query.Has("cas") {
		return nil, nil
	}
	index, err := strconv.ParseUint(r.query.Get("cas"), 10, 64)
	if err != nil {
		return nil, badRequest("can not parse cas %.40q: use the variable's modify index, or 0 for a new variable",
			r.query.Get("cas"))
	}
	return &index, nil
}

// lockOperation returns the request's lock parameter, or "".
func (r *request) lockOperation() (string, error) {
	given := filter([]string{lockAcquire, lockRenew, lockRelease}, r.query.Has)
	switch {
	case len(given) == 0:
		return "", nil
	case len(given) > 1:
		return "", badRequest("multiple lock operations: use only one of %v", given)
	case r.query.Has("cas"):
		return "", badRequest("CAS can't be used with lock operations")
	}
	return given[0], nil
}

func (s *Server) putVariable(r *request) (any, error) {
	var in nomad.Variable
	if err := r.decode(&in); err != nil {
		return nil, err
	}
	in.Path = r.params["path"]
	in.Namespace = cmp.Or(in.Namespace, r.namespace)
	if err := r.allowIn(in.Namespace); err != nil {
		return nil, err
	}
	op, err := r.lockOperation()
	if err != nil {
		return nil, err
	}
	if op == lockRenew || op == lockRelease {
		return s.updateLock(r, &in, op == lockRelease)
	}
	cmd, err := r.putCommand(&in, op == lockAcquire)
	if err != nil {
		return nil, err
	}
	if err := s.cfg.Keyring.Encrypt(r.Context(), cmd.Variable, in.Items); err != nil {
		return nil, err
	}
	res, err := s.cfg.Store.Apply(r.Context(), cmd)
	if err != nil {
		return s.variableConflict(r, in.Namespace, err)
	}
	v := *cmd.Variable
	v.CreateTime = cmd.Time
	v.CreateIndex = res.Index
	v.ModifyTime = cmd.Time
	v.ModifyIndex = res.Index
	// Another request may have replaced or deleted the variable since.
	stored := s.cfg.Store.State().Snapshot().Variable(nil, v.Namespace, v.Path)
	if stored != nil && stored.CreateIndex <= res.Index {
		v.CreateTime = stored.CreateTime
		v.CreateIndex = stored.CreateIndex
		v.Lock = cmp.Or(v.Lock, stored.Lock)
	}
	held := cmd.LockID
	if acquired := cmd.Variable.Lock; acquired != nil {
		held = acquired.ID
	}
	out := r.showVariable(&v, held)
	out.Items = in.Items
	return &response{body: out, index: res.Index}, nil
}

// putCommand validates a write and returns its command, without the encrypted items. It reports all errors together.
func (r *request) putCommand(in *nomad.Variable, acquire bool) (*state.PutVariable, error) {
	cmd := &state.PutVariable{Variable: &cluster.Variable{Namespace: in.Namespace, Path: in.Path}, LockID: in.LockID()}
	var err error
	cmd.CheckIndex, err = r.checkIndex()
	errs := []error{err}
	if invalid := cluster.CheckVariablePath(in.Path); invalid != nil {
		errs = append(errs, invalid)
	}
	size := 0
	for name, value := range in.Items {
		size += len(name) + len(value)
	}
	if size > cluster.MaxVariableSize {
		errs = append(errs, badRequest("variables are limited to 64KiB in total size, but the items have %d bytes", size))
	}
	if len(cmd.LockID) > maxLockID {
		errs = append(errs, badRequest("the lock's ID has more than %d bytes", maxLockID))
	}
	switch {
	case acquire:
		requested := cmp.Or(in.Lock, new(nomad.VariableLock))
		ttl, ttlErr := lockDuration("TTL", requested.TTL, nomad.DefaultLockTTL, minLockTTL)
		delay, delayErr := lockDuration("LockDelay", requested.LockDelay, nomad.DefaultLockDelay, 0)
		errs = append(errs, ttlErr, delayErr)
		// Every acquisition gets a new ID, so a former holder cannot renew or release it.
		cmd.Variable.Lock = &cluster.VariableLock{ID: uuid.NewString(), TTL: ttl, Delay: delay}
	case len(in.Items) == 0:
		errs = append(errs, badRequest("variable missing required Items object"))
	}
	return cmd, errors.Join(errs...)
}

func lockDuration(field, text string, fallback, least time.Duration) (time.Duration, error) {
	if text == "" {
		return fallback, nil
	}
	d, err := time.ParseDuration(text)
	if err != nil || d < least || d > maxLockTTL {
		return 0, badRequest("invalid lock %s %.40q: use a duration from %s to %s", field, text, least, maxLockTTL)
	}
	return d, nil
}

func (s *Server) updateLock(r *request, in *nomad.Variable, release bool) (any, error) {
	if in.LockID() == "" {
		return nil, badRequest("missing lock information: send the Lock.ID that lock-acquire returned")
	}
	res, err := s.cfg.Store.Apply(r.Context(), &state.UpdateVariableLock{
		Namespace: in.Namespace, Path: in.Path, LockID: in.LockID(), Release: release,
	})
	if err != nil {
		return nil, err
	}
	gone := &cluster.Variable{Namespace: in.Namespace, Path: in.Path}
	v := cmp.Or(s.cfg.Store.State().Snapshot().Variable(nil, in.Namespace, in.Path), gone)
	return &response{body: r.variableMetadata(v, in.LockID()), index: res.Index}, nil
}

func (s *Server) deleteVariable(r *request) (any, error) {
	index, err := r.checkIndex()
	if err != nil {
		return nil, err
	}
	cmd := &state.DeleteVariable{Namespace: r.namespace, Path: r.params["path"], CheckIndex: index}
	res, err := s.cfg.Store.Apply(r.Context(), cmd)
	if err != nil {
		return s.variableConflict(r, r.namespace, err)
	}
	return &response{status: http.StatusNoContent, index: res.Index}, nil
}

// variableConflict responds to a failed compare-and-set with the current variable, as Nomad's clients expect. It
// includes the items only if the caller may read them. Other errors are returned unchanged.
func (s *Server) variableConflict(r *request, namespace string, err error) (any, error) {
	if cluster.CodeOf(err) != cluster.CodeConflict || !r.query.Has("cas") {
		return nil, err
	}
	snap := s.cfg.Store.State().Snapshot()
	out := &nomad.Variable{Namespace: namespace, Path: r.params["path"]}
	if v := snap.Variable(nil, namespace, out.Path); v != nil {
		out = r.showVariable(v, "")
		if r.may(acl.VariablesRead, namespace, v.Path) {
			out.Items, _ = s.itemsFor(r, snap, v) // the conflict matters more than the items
		}
	}
	return &response{status: http.StatusConflict, body: out, index: nonzeroIndex(snap, state.TableVariables)}, nil
}
