package disk

import (
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"maps"
	"os"
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
)

const (
	// firstProject is the lowest project ID that the agent uses, and also their number.
	firstProject = 1 << 30
	// quotaSlack is how many bytes beyond a limit the kernel allows. Watch can then tell the user why the task ends.
	quotaSlack = 16 << 20
)

// The kernel's interface; see quotactl(2).
const (
	getQuota        = 0x800007   // Q_GETQUOTA
	setQuota        = 0x800008   // Q_SETQUOTA
	getState        = 'X'<<8 + 5 // Q_XGETQSTAT
	projectQuota    = 2          // PRJQUOTA
	projectEnforced = 1 << 5     // FS_QUOTA_PDQ_ENFD
	limitsValid     = 1 | 4      // QIF_LIMITS
	quotaBlock      = 1024       // QIF_DQBLKSIZE
)

// quotaRecord is struct if_dqblk.
type quotaRecord struct {
	blockLimit, _, bytes  int64
	inodeLimit, _, inodes int64
	_                     [2]int64
	valid                 uint32
}

// quotaState has room for struct fs_quota_stat.
type quotaState struct {
	_     int8
	flags uint16
	_     [15]uint64
}

// quotas manages the project quotas of a file system. Only a directory records its project, and a project without files
// is free. Nothing has to be stored or cleaned up.
type quotas struct {
	dir       string
	seed      maphash.Seed
	assigning sync.Mutex
}

// CheckQuotas returns why the kernel cannot enforce disk limits below a directory, or nil if it can.
func CheckQuotas(dir string) error {
	_, err := openQuotas(dir)
	return err
}

func openQuotas(dir string) (*quotas, error) {
	q := &quotas{dir: dir, seed: maphash.MakeSeed()}
	var state quotaState
	if err := q.call(getState, 0, unsafe.Pointer(&state)); err != nil || state.flags&projectEnforced == 0 {
		return nil, errors.New("the file system enforces no project quotas, or Linux is older than 5.14")
	}
	if _, err := q.used(firstProject); err != nil {
		return nil, fmt.Errorf("project quotas need root: %w", err)
	}
	if id := projectOf(dir); id != 0 {
		return nil, fmt.Errorf("the directory belongs to project %d, whose quota the allocations must not leave", id)
	}
	return q, nil
}

func (q *quotas) call(command uintptr, id uint32, data unsafe.Pointer) error {
	dir, err := os.Open(q.dir)
	if err != nil {
		return err
	}
	defer dir.Close()

	_, _, errno := unix.Syscall6(unix.SYS_QUOTACTL_FD, dir.Fd(), command<<8|projectQuota, uintptr(id), uintptr(data), 0, 0)
	if errno != 0 {
		return errno
	}
	return nil
}

func (q *quotas) used(id uint32) (Amount, error) {
	var record quotaRecord
	err := q.call(getQuota, id, unsafe.Pointer(&record))
	if errors.Is(err, unix.ENOENT) { // XFS has no record of an unused project
		err = nil
	}
	return Amount{record.bytes, record.inodes}, err
}

// limit sets the limits of a project. 0 means none.
func (q *quotas) limit(id uint32, limit Amount) error {
	record := quotaRecord{blockLimit: limit[Bytes] / quotaBlock, inodeLimit: limit[Inodes], valid: limitsValid}
	return q.call(setQuota, id, unsafe.Pointer(&record))
}

// assign returns the project of a directory, and gives it a free one if necessary. A container can move its files to
// any project, so a namespace must not be able to guess the IDs of another.
func (q *quotas) assign(dir *taskfs.Dir, namespace string) (uint32, error) {
	if id, err := dir.Project(); id != 0 || err != nil {
		return id, err
	}
	q.assigning.Lock()
	defer q.assigning.Unlock()

	for n := maphash.String(q.seed, namespace); ; n++ {
		id := uint32(firstProject + n%firstProject)
		used, err := q.used(id)
		if err != nil {
			return 0, err
		}
		if used[Inodes] > 0 {
			continue
		}
		if err := q.limit(id, Amount{}); err != nil {
			return 0, err
		}
		return id, dir.SetProject(id)
	}
}

// projectOf returns the project of a directory, or 0 if it has none or is gone.
func projectOf(path string) uint32 {
	dir, err := taskfs.Open(path)
	if err != nil {
		return 0
	}
	defer dir.Close()
	id, _ := dir.Project()
	return id
}

// Confine has the kernel count and limit a directory, if the file system can. The directory is Owner.Dir, or is below
// Owner.Scratch. No task may be using it. Files cannot be renamed or linked into it afterward.
func (a *Account) Confine(ctx context.Context, path string) error {
	if a.ledger.quotas == nil || a.owner.Request == 0 {
		return nil
	}
	dir, err := taskfs.Open(path)
	if err != nil {
		return err
	}
	defer dir.Close()

	id, err := a.ledger.quotas.assign(dir, a.owner.Namespace)
	if err == nil {
		err = dir.SpreadProject(ctx, id)
	}
	if err == nil {
		err = a.adjustQuota(path, id)
	}
	if err != nil {
		return fmt.Errorf("set the disk quota: %w", err)
	}
	a.Resume(path)
	return nil
}

// Resume takes over a directory that an earlier agent may have confined.
func (a *Account) Resume(path string) {
	a.ledger.mu.Lock()
	defer a.ledger.mu.Unlock()
	if a.ledger.quotas != nil {
		a.confined[path] = true
	}
}

// projects returns the allocation's projects by directory.
func (a *Account) projects() map[string]uint32 {
	a.ledger.mu.Lock()
	confined := maps.Clone(a.confined)
	a.ledger.mu.Unlock()

	found := map[string]uint32{}
	for path := range confined {
		if id := projectOf(path); id >= firstProject {
			found[path] = id
		}
	}
	return found
}

// adjustQuotas makes the quotas follow the free space until ctx is canceled.
func (a *Account) adjustQuotas(ctx context.Context) {
	for a.ledger.quotas != nil && sleep.For(ctx, sleep.UntilTick(PollInterval)) {
		for path, id := range a.projects() {
			if err := a.adjustQuota(path, id); err != nil {
				a.ledger.log.Debug("cannot adjust a disk quota", "alloc", a.owner.ID, "error", err)
			}
		}
	}
}

// adjustQuota sets the limits of one of the allocation's projects. A directory without a limit of its own may take all
// but half of the reserve, so that the other allocations can write until Relieve has acted.
func (a *Account) adjustQuota(path string, id uint32) error {
	l := a.ledger
	bytes := a.owner.Request + quotaSlack
	limit := Amount{bytes, bytes / taskfs.InodeBytes}
	if a.owner.Limited && path == a.owner.Dir {
		return l.quotas.limit(id, limit)
	}

	used, err := l.quotas.used(id)
	if err != nil {
		return err
	}
	space, err := SpaceOf(l.dir)
	if err != nil {
		return err
	}
	for r, free := range space.Free {
		limit[r] = max(limit[r], used[r]+free-min(free, l.Reserve[r])/2)
	}
	return l.quotas.limit(id, limit)
}

// raiseToQuotas corrects a measurement by the kernel's numbers, which include files that no process shows.
func (a *Account) raiseToQuotas(u *usage) {
	for path, id := range a.projects() {
		used, _ := a.ledger.quotas.used(id) // the measurement then stands
		part := &u.outside
		if path == a.owner.Dir {
			part = &u.own
		}
		for r := range resources {
			missed := max(used[r]-part[r], 0)
			part[r] += missed
			u.hidden[r] = max(u.hidden[r]-missed, 0) // they must not count twice
		}
	}
}
