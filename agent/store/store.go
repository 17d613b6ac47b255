// Package store persists the agent's state: the node's identity, the jobs and allocations that the servers sent, and
// what has happened to them on this node.
package store

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"strconv"
	"syscall"
	"time"

	"github.com/google/uuid"
	"go.etcd.io/bbolt"
	bbolterrors "go.etcd.io/bbolt/errors"
	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
)

// Buckets in state.db. Jobs and allocations are cluster.Marshal records as the servers sent them. The local bucket
// holds Alloc values as JSON.
var (
	bucketNode   = []byte("node")
	bucketJobs   = []byte("jobs")   // keyed by namespace, ID and version, separated by NUL bytes
	bucketAllocs = []byte("allocs") // keyed by allocation ID
	bucketLocal  = []byte("local")  // keyed by allocation ID
)

// format is stored under keyFormat in bucketNode. Change it whenever existing files would be misread.
const (
	format    = "1"
	keyFormat = "format"
)

var (
	errFormat   = errors.New("unsupported format")
	errNoFormat = errors.New("it was written by a release before 0.2.0")
)

// lockTimeout limits the wait for another agent to release the state file.
const lockTimeout = 5 * time.Second

// DB is the agent's state file. Every write is durable when the method returns.
type DB struct{ db *bbolt.DB }

// Alloc is the node's own state of an allocation. It is stored as JSON.
type Alloc struct {
	Tasks             map[string]*Task
	ClientStatus      string
	ClientDescription string
	Healthy           *bool        // deployment health; nil if undecided
	HealthTime        cluster.Time // when Healthy was decided
	Deployment        string       // the deployment that Healthy applies to
	WatchFrom         cluster.Time // when health tracking for Deployment started
	Collected         bool         // the directory was removed
	Gone              bool         // unknown to the servers; deleted once its tasks have finished
	Unclaimed         bool         `json:",omitempty"` // is gone, but the servers may have lost it; its files stay
	Began             cluster.Time `json:",omitempty"` // when the first main task started, or 0
	Overrun           bool         `json:",omitempty"` // reached its run time limit
	WarnedOf          cluster.Time `json:",omitempty"` // the end of its run time that was last announced
	DiskExceeded      bool         `json:",omitempty"` // exceeded its ephemeral_disk
	Interrupted       bool         `json:",omitempty"` // the servers stopped work that was meant to finish
	Displaced         bool         `json:",omitempty"` // no longer fits in the agent's share of the host
	Failure           string       `json:",omitempty"` // failure reason, unless a task caused the failure
	CutOff            bool         `json:",omitempty"` // the node was disconnected for longer than the group allows
	User              int          `json:",omitempty"` // ID of the dedicated user and group, or 0
	Built             bool         `json:",omitempty"` // its directory was created since the last state reset
	Inherited         bool         `json:",omitempty"` // received the previous allocation's data
	StartedEmpty      bool         `json:",omitempty"` // gave up on the previous allocation's data
	DataGone          bool         `json:",omitempty"` // has no data to pass on to a replacement

	SignalBy cluster.Time `json:",omitempty"` // when a stop ends all waiting, and sends the kill signal; 0: never

	ClientReason cluster.Reason `json:",omitempty"` // the code of ClientDescription

	Cause   cluster.Cause          `json:",omitempty"` // goes with Failure, unless the allocation is over a limit
	Network *cluster.NetworkStatus `json:",omitempty"` // its latest network namespace; replaced, never modified
}

// OverLimit reports whether the allocation exceeded its run time, its disk limit or the agent's share.
func (l *Alloc) OverLimit() bool { return l.Overrun || l.DiskExceeded || l.Displaced }

// Task is the node's own state of a task.
type Task struct {
	State    *cluster.TaskState
	Run      *driver.State    `json:",omitempty"` // the process; nil before it starts and once its exit is recorded
	Serving  *cluster.Serving `json:",omitempty"` // model endpoint; replaced, never modified
	Ready    cluster.Time     // when the model became ready; 0 if it is not ready
	Window   int64            // start of the restart policy's interval, in Unix nanoseconds
	Count    int              // restarts in that interval
	Prepared bool             // every BeforeStart hook has succeeded at least once
	Stopping bool             // a stop was requested
	Failing  bool             `json:",omitempty"` // a hook requested the stop and wants the task to fail
	Storing  bool             `json:",omitempty"` // it has exited for good, and given up its devices to store its files
	Unsaved  bool             `json:",omitempty"` // the files of its last run exist only on this node

	LeftGang   bool                `json:",omitempty"` // it was stopped with its agent, while its peers may have run on
	Cause      cluster.Cause       `json:",omitempty"` // why it is failing, or why its last run has ended
	Checkpoint *cluster.Checkpoint `json:",omitempty"` // latest reported checkpoint; replaced, never modified
	Progress   *cluster.Progress   `json:",omitempty"` // likewise

	Hooks map[string]json.RawMessage `json:",omitempty"` // private state of each hook, by name
}

// Open opens the state file and reads all of it, to detect corruption before the agent acts on it.
func Open(path string) (*DB, error) {
	var db *bbolt.DB
	err := guard(func() (err error) {
		db, err = bbolt.Open(path, 0o600, &bbolt.Options{Timeout: lockTimeout})
		return err
	})
	if errors.Is(err, bbolterrors.ErrTimeout) {
		return nil, fmt.Errorf("agent state %s is in use: another agent is running with this data directory", path)
	}
	if err != nil {
		return nil, stateError(path, err)
	}
	db.MaxBatchDelay = time.Millisecond
	s := &DB{db}
	err = guard(s.initialize)
	if err == nil {
		err = guard(s.check)
	}
	if err != nil {
		return nil, errors.Join(stateError(path, err), db.Close())
	}
	if err := s.Reserve(); err != nil {
		return nil, errors.Join(fmt.Errorf("agent state: reserve disk space: %w", err), db.Close())
	}
	return s, nil
}

// reserveBytes is how much the store can grow on a full disk. The reserve lets the node record a request to stop the
// task that filled the disk.
const reserveBytes = 8 << 20

// Reserve preallocates disk space for the file plus an extra reserveBytes, if the file system supports preallocation.
func (s *DB) Reserve() error {
	f, err := os.OpenFile(s.db.Path(), os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	err = unix.Fallocate(int(f.Fd()), unix.FALLOC_FL_KEEP_SIZE, 0, info.Size()+reserveBytes)
	if errors.Is(err, unix.EOPNOTSUPP) || errors.Is(err, unix.ENOSPC) { // the agent also works without a reserve
		return nil
	}
	return err
}

// initialize sets up a new file and rejects an existing one in another format.
func (s *DB) initialize() error {
	return s.db.Update(func(tx *bbolt.Tx) error {
		if b := tx.Bucket(bucketNode); b != nil && b.Get([]byte(keyFormat)) == nil {
			return errNoFormat
		}
		if b := tx.Bucket(bucketNode); b != nil && string(b.Get([]byte(keyFormat))) != format {
			return errFormat
		}
		for _, b := range [][]byte{bucketNode, bucketJobs, bucketAllocs, bucketLocal} {
			if _, err := tx.CreateBucketIfNotExists(b); err != nil {
				return err
			}
		}
		return tx.Bucket(bucketNode).Put([]byte(keyFormat), []byte(format))
	})
}

// check reads every record.
func (s *DB) check() error {
	if _, err := s.Load(); err != nil {
		return err
	}
	return s.db.View(func(tx *bbolt.Tx) error {
		return tx.Bucket(bucketJobs).ForEach(func(k, v []byte) error {
			if err := cluster.Unmarshal(v, new(cluster.Job)); err != nil {
				return fmt.Errorf("job %q: %w", k, err)
			}
			return nil
		})
	})
}

// Close closes the file.
func (s *DB) Close() error { return s.db.Close() }

// NodeID returns the node's UUID. A new state file adopts the ID passed in, or a random ID if the argument is empty.
func (s *DB) NodeID(known string) (id string, err error) {
	err = s.db.Update(func(tx *bbolt.Tx) error {
		b := tx.Bucket(bucketNode)
		if id = string(b.Get([]byte("id"))); id != "" {
			return nil
		}
		id = cmp.Or(known, uuid.NewString())
		return b.Put([]byte("id"), []byte(id))
	})
	return id, err
}

// NextRun assigns a number to this run of the agent. The number is the Unix time, or the previous number plus one if
// that is greater.
func (s *DB) NextRun(now time.Time) (run uint64, err error) {
	err = s.db.Update(func(tx *bbolt.Tx) error {
		b := tx.Bucket(bucketNode)
		run = uint64(max(now.Unix(), 1))
		if v := b.Get([]byte("run")); v != nil {
			last, err := strconv.ParseUint(string(v), 10, 64)
			if err != nil {
				return fmt.Errorf("agent state: parse the previous run number: %w", err)
			}
			run = max(run, last+1)
		}
		return b.Put([]byte("run"), strconv.AppendUint(nil, run, 10))
	})
	return run, err
}

// DeviceFaults returns the reason for each failed device, by UUID.
func (s *DB) DeviceFaults() (faults map[string]string, err error) {
	err = s.Note("faults", &faults)
	return faults, err
}

// SaveDeviceFaults replaces the stored device faults.
func (s *DB) SaveDeviceFaults(faults map[string]string) error { return s.SaveNote("faults", faults) }

// Interruption returns the provider's last interruption notice, or nil.
func (s *DB) Interruption() (n *cluster.Interruption, err error) {
	err = s.Note("interruption", &n)
	return n, err
}

// SaveInterruption replaces the stored interruption notice.
func (s *DB) SaveInterruption(n *cluster.Interruption) error {
	return s.SaveNote("interruption", n)
}

// Note decodes the named JSON value into dst. If there is none, dst is left unchanged.
func (s *DB) Note(name string, dst any) error {
	return s.db.View(func(tx *bbolt.Tx) error {
		v := tx.Bucket(bucketNode).Get([]byte(name))
		if v == nil {
			return nil
		}
		if err := json.Unmarshal(v, dst); err != nil {
			return fmt.Errorf("agent state: %s: %w", name, err)
		}
		return nil
	})
}

// SaveNote stores value as JSON under name.
func (s *DB) SaveNote(name string, value any) error {
	v, err := json.Marshal(value)
	if err != nil {
		return err
	}
	return s.db.Update(func(tx *bbolt.Tx) error { return tx.Bucket(bucketNode).Put([]byte(name), v) })
}

func jobKey(j *cluster.Job) []byte { return VersionKey(j.Key(), j.Version) }

// VersionKey identifies a job version in DropJobs.
func VersionKey(k cluster.JobKey, version uint64) []byte {
	return []byte(k.Namespace + "\x00" + k.ID + "\x00" + strconv.FormatUint(version, 10))
}

// SaveDesired stores new or changed jobs and allocations. In the same transaction, it deletes the allocations in the
// forget list.
func (s *DB) SaveDesired(jobs []*cluster.Job, allocs []*cluster.Allocation, forget []string) error {
	if len(jobs)+len(allocs)+len(forget) == 0 {
		return nil
	}
	return s.db.Update(func(tx *bbolt.Tx) error {
		for _, j := range jobs {
			if err := tx.Bucket(bucketJobs).Put(jobKey(j), cluster.Marshal(j)); err != nil {
				return err
			}
		}
		for _, a := range allocs {
			if err := tx.Bucket(bucketAllocs).Put([]byte(a.ID), cluster.Marshal(a)); err != nil {
				return err
			}
		}
		for _, id := range forget {
			err := errors.Join(tx.Bucket(bucketAllocs).Delete([]byte(id)), tx.Bucket(bucketLocal).Delete([]byte(id)))
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// DropJobs deletes every job version whose VersionKey is not in the given set.
func (s *DB) DropJobs(keep map[string]bool) error {
	return s.db.Update(func(tx *bbolt.Tx) error {
		b := tx.Bucket(bucketJobs)
		var drop [][]byte
		err := b.ForEach(func(k, _ []byte) error {
			if !keep[string(k)] {
				drop = append(drop, append([]byte(nil), k...))
			}
			return nil
		})
		for _, k := range drop {
			err = errors.Join(err, b.Delete(k))
		}
		return err
	})
}

// SaveLocal stores the node's own state of an allocation.
func (s *DB) SaveLocal(id string, l *Alloc) error {
	v, err := json.Marshal(l)
	if err != nil {
		return err
	}
	return s.db.Batch(func(tx *bbolt.Tx) error {
		return tx.Bucket(bucketLocal).Put([]byte(id), v)
	})
}

// Job returns a stored job version, or nil.
func (s *DB) Job(k cluster.JobKey, version uint64) (*cluster.Job, error) {
	var j *cluster.Job
	err := s.db.View(func(tx *bbolt.Tx) error {
		v := tx.Bucket(bucketJobs).Get(VersionKey(k, version))
		if v == nil {
			return nil
		}
		j = new(cluster.Job)
		return cluster.Unmarshal(v, j)
	})
	return j, err
}

// Restored is an allocation as the previous agent left it.
type Restored struct {
	Alloc *cluster.Allocation
	Local *Alloc // nil if the allocation had not started
}

// Load returns all allocations.
func (s *DB) Load() (all []Restored, err error) {
	err = s.db.View(func(tx *bbolt.Tx) error {
		return tx.Bucket(bucketAllocs).ForEach(func(k, v []byte) error {
			r := Restored{Alloc: new(cluster.Allocation)}
			if err := cluster.Unmarshal(v, r.Alloc); err != nil {
				return fmt.Errorf("allocation %s: %w", k, err)
			}
			if l := tx.Bucket(bucketLocal).Get(k); l != nil {
				r.Local = new(Alloc)
				if err := json.Unmarshal(l, r.Local); err != nil {
					return fmt.Errorf("allocation %s: %w", k, err)
				}
			}
			all = append(all, r)
			return nil
		})
	})
	return all, err
}

// guard calls f and converts panics and memory faults to errors. A corrupt file can cause either in bbolt.
func guard(f func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("invalid file structure (%v)", p)
		}
	}()
	return f()
}

// stateError wraps an error from opening or reading the state file. If the file is corrupt, it adds recovery
// instructions.
func stateError(path string, err error) error {
	if errors.Is(err, errNoFormat) {
		return fmt.Errorf("agent state %s: %w. Nothing was changed, and tasks keep running. "+
			"Start release 0.2.0 once, which converts the file", path, err)
	}
	if errors.Is(err, errFormat) {
		return fmt.Errorf("agent state %s: %w: it was written by another version of rxvision or is corrupt. "+
			"Nothing was changed, and tasks keep running. Start that version, or run "+
			"`rxvision agent rebuild -data-dir %s` to stop the tasks and reset the state, then start the agent",
			path, err, filepath.Dir(path))
	}
	var pathErr *fs.PathError
	var errno syscall.Errno
	if errors.As(err, &pathErr) || errors.As(err, &errno) {
		return fmt.Errorf("agent state %s: %w", path, err)
	}
	return fmt.Errorf("agent state %s is corrupt: %w. Nothing was changed, and tasks keep running. "+
		"Run `rxvision agent rebuild -data-dir %s` to stop the tasks and reset the state. "+
		"Then start the agent, which runs the tasks again",
		path, err, filepath.Dir(path))
}
