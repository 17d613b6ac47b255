package driver

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/rxvision/rxvision/internal/shell"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// Names inside an allocation's directory. The layout matches Nomad's.
const (
	sharedName  = "alloc"
	logsName    = "logs"
	localName   = "local"
	secretsName = "secrets"
	tmpName     = "tmp"
	homeName    = ".home"  // see Dir.MoveHome
	hostsName   = ".hosts" // the /etc/hosts of the containers in the group's network
)

// AllocDir is an allocation's directory. It contains alloc/, which all tasks share, and one directory named after
// each task.
type AllocDir string

// Shared returns the directory that all tasks share (NOMAD_ALLOC_DIR).
func (a AllocDir) Shared() string { return filepath.Join(string(a), sharedName) }

// Logs returns the directory that holds all tasks' rotated logs, named TASK.stdout.N and TASK.stderr.N.
func (a AllocDir) Logs() string { return filepath.Join(a.Shared(), logsName) }

// OpenLogs opens the log directory. Its contents are untrusted, because tasks can write to it.
func (a AllocDir) OpenLogs() (*taskfs.Dir, error) { return taskfs.OpenBelow(string(a), a.Logs()) }

// RemoveAllButLogs removes everything except the log directory. All tasks must have stopped.
func (a AllocDir) RemoveAllButLogs() error {
	a.Unmount()
	return errors.Join(a.removeAllBut(string(a), sharedName), a.removeAllBut(a.Shared(), logsName))
}

func (a AllocDir) removeAllBut(path, keep string) error {
	dir, err := taskfs.OpenBelow(string(a), path)
	if err != nil {
		return err
	}
	defer dir.Close()
	for {
		const batch = 1024
		names, err := dir.Names(batch)
		for _, name := range names {
			if name != keep {
				err = errors.Join(err, dir.RemoveAll(name))
			}
		}
		if err != nil || len(names) < batch {
			return err
		}
	}
}

// Hosts returns the file that the containers in the group's network share as /etc/hosts.
func (a AllocDir) Hosts() string { return filepath.Join(string(a), hostsName) }

// Task returns the named task's directory.
func (a AllocDir) Task(name string) Dir { return Dir{alloc: a, name: name} }

// Build creates the shared directories and leaves existing ones unchanged. The allocation's Unix group (gid) can write
// to all of them. Pass 0 for gid if the agent cannot change file ownership.
func (a AllocDir) Build(gid int) error {
	if err := os.MkdirAll(string(a), 0o711); err != nil { // raw_exec tasks of other users must be able to traverse it
		return err
	}
	root, err := taskfs.Open(string(a))
	if err != nil {
		return err
	}
	defer root.Close()
	perm := 0o770 | fs.ModeSticky
	owner := Owner{0, gid}
	if gid == 0 {
		perm = 0o700
		owner = AgentUser
	}
	if err := root.Mkdir(sharedName, perm, owner.UID, owner.GID); err != nil {
		return err
	}
	// Omit the sticky bit here, so that tasks that run as different users can exchange files.
	for _, name := range []string{"data", tmpName} {
		if err := root.Mkdir(filepath.Join(sharedName, name), perm.Perm(), owner.UID, owner.GID); err != nil {
			return err
		}
	}
	return makeLogs(root)
}

// TouchLogs creates the first log files of a task, as Nomad does before the task starts. Some clients read them at
// once.
func (a AllocDir) TouchLogs(task string) error {
	logs, err := a.OpenLogs()
	if err != nil {
		return err
	}
	defer logs.Close()
	for _, stream := range []string{"stdout", "stderr"} {
		f, err := logs.Append(task+"."+stream+".0", 0o644)
		if err != nil {
			return err
		}
		f.Close()
	}
	return nil
}

// Restrict lets only the agent and the allocation's Unix group enter the directory. Pass 0 for gid if there is no
// group.
func (a AllocDir) Restrict(gid int) error {
	root, err := taskfs.Open(string(a))
	if err != nil {
		return err
	}
	defer root.Close()
	if gid > 0 {
		return root.Own(0o710, -1, gid)
	}
	return root.Own(0o700, -1, -1)
}

// makeLogs creates the log directory. Tasks can add files of their own, but the sticky bit keeps them from removing the
// logs. A directory from an earlier agent version becomes read-only, because its supervisors would trust such files.
func makeLogs(root *taskfs.Dir) error {
	name := filepath.Join(sharedName, logsName)
	if err := root.Mkdir(name, 0o777|fs.ModeSticky, -1, -1); err != nil {
		return err
	}
	if info, err := root.Lstat(name); err != nil || info.Mode()&fs.ModeSticky != 0 {
		return err
	}
	logs, err := root.Sub(name)
	if err != nil {
		return err
	}
	return errors.Join(logs.Own(0o755, -1, -1), logs.Close())
}

// SecretsPath reports whether rel is inside a task's secrets directory, or among the hidden files of its home. Shells
// and tools keep histories and credentials there. The path is relative to the allocation's directory.
func SecretsPath(rel string) bool {
	parts := strings.Split(filepath.ToSlash(filepath.Clean(rel)), "/")
	if len(parts) < 2 || parts[0] == sharedName {
		return false
	}
	inSpareHome := len(parts) > 2 && parts[1] == localName && parts[2] == shell.SpareHome
	return parts[1] == secretsName || strings.HasPrefix(parts[1], ".") || inSpareHome
}

// Dir is a task's directory.
type Dir struct {
	alloc AllocDir
	name  string
}

// Alloc returns the allocation's directory.
func (d Dir) Alloc() AllocDir { return d.alloc }

// Root returns the task's directory, which is also its default working directory.
func (d Dir) Root() string { return filepath.Join(string(d.alloc), d.name) }

// Local returns the task's private directory (NOMAD_TASK_DIR).
func (d Dir) Local() string { return filepath.Join(d.Root(), localName) }

// Secrets returns the task's private secrets directory (NOMAD_SECRETS_DIR), which the file API never exposes.
func (d Dir) Secrets() string { return filepath.Join(d.Root(), secretsName) }

// Tmp returns the task's scratch directory.
func (d Dir) Tmp() string { return filepath.Join(d.Root(), tmpName) }

// Shared returns the allocation's shared directory.
func (d Dir) Shared() string { return d.alloc.Shared() }

// Logs returns the directory that holds the task's logs.
func (d Dir) Logs() string { return d.alloc.Logs() }

// CheckName rejects task names that cannot be used for a directory next to alloc/.
func CheckName(name string) error {
	switch {
	case name == "", name == ".", name == "..", name == sharedName, name == hostsName, name == homeName:
		return fmt.Errorf("task name %q is reserved", name)
	case strings.ContainsFunc(name, func(r rune) bool { return r == '/' || r == '\\' || r < ' ' }), len(name) > 128:
		return fmt.Errorf("task name %q cannot be a directory name: use at most 128 bytes and no slashes or control "+
			"characters", name)
	}
	return nil
}

// Build creates the task's missing directories, accessible only to owner. If the task has replaced a directory with
// another kind of file, Build leaves that file alone and returns an error.
func (d Dir) Build(owner Owner) error {
	if err := CheckName(d.name); err != nil {
		return err
	}
	root, err := taskfs.Open(string(d.alloc))
	if err != nil {
		return err
	}
	defer root.Close()
	// The task may have replaced one of these, which must not cost it the others.
	for _, name := range []string{".", localName, secretsName, tmpName} {
		err = errors.Join(err, root.Mkdir(filepath.Join(d.name, name), 0o700, owner.UID, owner.GID))
	}
	return err
}

// Open opens one of the task's directories. The task may have replaced anything in it.
func (d Dir) Open(path string) (*taskfs.Dir, error) { return taskfs.OpenBelow(string(d.alloc), path) }
