package cluster

import (
	"regexp"
	"slices"
	"strings"
	"time"
)

// TableVariables holds the encrypted variables.
const TableVariables = "variables"

// Limits on variables.
const (
	MaxVariableSize = 64 << 10 // total bytes in the names and values of a variable's items
	MaxVariables    = 10_000   // per namespace
)

// Variable is a set of named secrets at a path (Nomad: variables,
// https://developer.hashicorp.com/nomad/docs/concepts/variables).
type Variable struct {
	Namespace string
	Path      string
	KeyID     string        // the RootKey that encrypted Data
	Data      []byte        // the encrypted items
	Lock      *VariableLock // nil: not locked

	CreateTime  int64 // unix nanoseconds
	ModifyTime  int64
	CreateIndex uint64
	ModifyIndex uint64
}

// VariableLock reserves a variable for the holder of ID. The leader removes a lock whose RenewIndex has not changed for
// TTL plus Delay. It measures that time itself, so clocks need not agree.
type VariableLock struct {
	ID         string
	TTL        time.Duration
	Delay      time.Duration
	RenewIndex uint64 // log index of the acquisition or the last renewal
}

// PutVariable creates or replaces a variable. If the variable is locked, LockID must match. If Variable.Lock is set,
// the command also acquires that lock.
type PutVariable struct {
	Stamp
	Variable   *Variable
	LockID     string
	CheckIndex *uint64 // the ModifyIndex that the variable must have; 0 if it must not exist
}

// DeleteVariable removes a variable that is not locked. Removing a missing variable is not an error.
type DeleteVariable struct {
	Stamp
	Namespace, Path string
	CheckIndex      *uint64 // as in PutVariable
}

// UpdateVariableLock renews or releases a lock.
type UpdateVariableLock struct {
	Stamp
	Namespace, Path string
	LockID          string
	Release         bool
	RenewIndex      uint64 // if not 0, the lock must not have been renewed since this index
}

// RekeyVariables replaces the KeyID and Data of variables without counting as a modification. It skips variables
// whose ModifyIndex has changed.
type RekeyVariables struct {
	Stamp
	Variables []*Variable
}

func (*PutVariable) kind() Kind        { return KindPutVariable }
func (*DeleteVariable) kind() Kind     { return KindDeleteVariable }
func (*UpdateVariableLock) kind() Kind { return KindUpdateVariableLock }
func (*RekeyVariables) kind() Kind     { return KindRekeyVariables }

var variableTable = &Table{
	Name: TableVariables, Record: 22, New: func() any { return new(Variable) },
	key: func(v any) string { x := v.(*Variable); return x.Namespace + sep + x.Path },
	by: map[string]func(any) string{
		"key": func(v any) string { return v.(*Variable).KeyID },
		"lock": func(v any) string {
			if l := v.(*Variable).Lock; l != nil {
				return l.ID
			}
			return ""
		},
	},
}

// Variable returns the variable at a path.
func (s *Snapshot) Variable(ws WatchSet, namespace, path string) *Variable {
	return first[Variable](s.txn, ws, TableVariables, "id", namespace, path)
}

// Variables returns the variables in a namespace ("*" for all) whose path starts with prefix, sorted by namespace and
// path.
func (s *Snapshot) Variables(ws WatchSet, namespace, prefix string) []*Variable {
	if namespace != AllNamespaces {
		return list[Variable](s.txn, ws, TableVariables, "id_prefix", namespace, prefix)
	}
	all := slices.Clone(list[Variable](s.txn, ws, TableVariables, "id_prefix", ""))
	return slices.DeleteFunc(all, func(v *Variable) bool { return !strings.HasPrefix(v.Path, prefix) })
}

// LockedVariables returns the variables that have a lock.
func (s *Snapshot) LockedVariables() []*Variable {
	return list[Variable](s.txn, nil, TableVariables, "lock_prefix", "")
}

// VariablesEncryptedBy returns at most n of the variables that a root key encrypts.
func (s *Snapshot) VariablesEncryptedBy(keyID string, n int) (found []*Variable) {
	each(s.txn, func(v *Variable) bool {
		found = append(found, v)
		return len(found) < n
	}, TableVariables, "key", keyID)
	return found
}

var variablePath = regexp.MustCompile(`^[a-zA-Z0-9_~/-]{1,128}$`)

// CheckVariablePath returns an error unless a variable may be stored at path.
func CheckVariablePath(path string) *Error {
	if !variablePath.MatchString(path) {
		return Errorf(CodeInvalid, "invalid path %.140q: use 1 to 128 letters, digits and the characters - _ ~ /", path)
	}
	parts := strings.Split(path, "/")
	job := len(parts) >= 2 && parts[1] == "jobs"
	template := len(parts) == 3 && parts[1] == "job-templates"
	if parts[0] == "nomad" && !job && !template {
		return Errorf(CodeInvalid, `path %q is reserved: in "nomad", use "nomad/jobs", a path below it, `+
			`or "nomad/job-templates/NAME"`, path)
	}
	return nil
}

// checkVariableWrite returns a conflict if the variable, which may be nil, is locked by someone else or does not have
// the expected index.
func checkVariableWrite(v *Variable, lockID string, checkIndex *uint64) *Error {
	var current uint64
	if v != nil {
		if v.Lock != nil && v.Lock.ID != lockID {
			return Errorf(CodeConflict, "variable %q is locked: wait until the lock is released or expires", v.Path)
		}
		current = v.ModifyIndex
	}
	if checkIndex != nil && *checkIndex != current {
		return Errorf(CodeConflict, "the variable has modify index %d, not %d", current, *checkIndex)
	}
	return nil
}

func (t *tx) putVariable(c *PutVariable) *Error {
	v := c.Variable
	if v == nil {
		return Errorf(CodeInvalid, "the variable is missing")
	}
	if invalid := CheckVariablePath(v.Path); invalid != nil {
		return invalid
	}
	if t.Namespace(nil, v.Namespace) == nil {
		return Errorf(CodeInvalid, "namespace %.140q does not exist: create it first", v.Namespace)
	}
	if t.RootKey(nil, v.KeyID) == nil {
		return Errorf(CodeUnavailable, "root key %s was removed during the request: retry", v.KeyID)
	}
	old := t.Variable(nil, v.Namespace, v.Path)
	if conflict := checkVariableWrite(old, c.LockID, c.CheckIndex); conflict != nil {
		return conflict
	}
	if old == nil {
		if len(t.Variables(nil, v.Namespace, "")) >= MaxVariables {
			return Errorf(CodeInvalid, "namespace %q has %d variables, which is the limit: purge some",
				v.Namespace, MaxVariables)
		}
		old = &Variable{CreateTime: t.stamp.Time, CreateIndex: t.index}
	}
	if v.Lock == nil {
		v.Lock = old.Lock
	} else {
		v.Lock.RenewIndex = t.index
	}
	v.CreateTime = old.CreateTime
	v.CreateIndex = old.CreateIndex
	v.ModifyTime = t.stamp.Time
	v.ModifyIndex = t.index
	t.put(TableVariables, v)
	return nil
}

func (t *tx) deleteVariable(c *DeleteVariable) *Error {
	v := t.Variable(nil, c.Namespace, c.Path)
	if conflict := checkVariableWrite(v, "", c.CheckIndex); conflict != nil {
		return conflict
	}
	if v != nil {
		t.delete(TableVariables, v)
	}
	return nil
}

func (t *tx) updateVariableLock(c *UpdateVariableLock) *Error {
	old := t.Variable(nil, c.Namespace, c.Path)
	if old == nil {
		return Errorf(CodeNotFound, "variable not found")
	}
	if old.Lock == nil || old.Lock.ID != c.LockID {
		return Errorf(CodeConflict, "variable %q is not locked with this ID: the lock has expired or was released; "+
			"acquire it again", c.Path)
	}
	if c.RenewIndex != 0 && c.RenewIndex != old.Lock.RenewIndex {
		return Errorf(CodeConflict, "the lock of variable %q has been renewed", c.Path)
	}
	v := *old
	if c.Release {
		v.Lock = nil
		v.ModifyTime = t.stamp.Time
		v.ModifyIndex = t.index
	} else {
		v.Lock = new(*old.Lock)
		v.Lock.RenewIndex = t.index
	}
	t.put(TableVariables, &v)
	return nil
}

func (t *tx) rekeyVariables(c *RekeyVariables) {
	for _, update := range c.Variables {
		old := t.Variable(nil, update.Namespace, update.Path)
		if old == nil || old.ModifyIndex != update.ModifyIndex || t.RootKey(nil, update.KeyID) == nil {
			continue
		}
		v := *old
		v.KeyID = update.KeyID
		v.Data = update.Data
		t.put(TableVariables, &v)
	}
}
