package driver

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/agent/grant"
	"github.com/rxvision/rxvision/cluster"
)

// Owner is the user and group that a task runs as and that its files belong to.
type Owner struct{ UID, GID int }

// AgentUser represents the user that the agent runs as.
var AgentUser = Owner{-1, -1}

// IDs returns the IDs for another process, which may not run as the agent's user. They are -1 without root.
func (o Owner) IDs() (uid, gid int) {
	if o == AgentUser && os.Geteuid() == 0 {
		return 0, os.Getegid()
	}
	return o.UID, o.GID
}

// IDRange is an inclusive range of user IDs that the host reserves for tasks. Each allocation gets one ID and uses it
// as both user and group.
type IDRange struct{ First, Last int }

// Usable returns an error if this process's user namespace does not map the whole range. Unmapped IDs cannot own
// files. A rootless container often maps IDs only up to 65535.
func (r IDRange) Usable() error {
	for _, file := range []string{"/proc/self/uid_map", "/proc/self/gid_map"} {
		text, err := os.ReadFile(file)
		if errors.Is(err, fs.ErrNotExist) { // a kernel without user namespaces
			continue
		}
		if err != nil {
			return err
		}
		if !slices.ContainsFunc(strings.Split(string(text), "\n"), r.within) {
			return fmt.Errorf("task user IDs %d-%d are not in this user namespace: set --task-users to a range of unused "+
				"IDs listed in %s", r.First, r.Last, file)
		}
	}
	return nil
}

// within reports whether a uid_map or gid_map line covers the whole range. See user_namespaces(7).
func (r IDRange) within(line string) bool {
	var first, outside, count int
	_, err := fmt.Sscan(line, &first, &outside, &count)
	return err == nil && first <= r.First && r.Last < first+count
}

func (r IDRange) contains(id int) bool { return id >= r.First && id <= r.Last }

func isNumber(user string) bool { return strings.Trim(user, "0123456789") == "" }

// CheckHostUsers reports the invalid entries of Options.HostUsers.
func CheckHostUsers(users grant.List) error {
	return users.Check("allow-user", "the name of an account", func(name string) bool {
		return grant.IsName(name) && !isNumber(name)
	})
}

// CommandUsers returns the IDs of the users that a group's exec and java tasks may run as; see Owner.
func (d *Drivers) CommandUsers(namespace string, g *cluster.TaskGroup, allocUID int) (ids []int) {
	for _, t := range g.Tasks {
		if !isolatesCommands(t.Driver) {
			continue
		}
		if owner, err := d.Owner(namespace, g, t, allocUID); err == nil && owner != AgentUser {
			ids = append(ids, owner.UID)
		}
	}
	return ids
}

// Owner returns the user that a task runs as. The job may specify a user, which for an isolated task must be in
// Options.HostUsers. Otherwise, exec and onnx tasks run as the allocation's dedicated user (allocUID), and raw_exec
// tasks run as the agent's user. Pass 0 for allocUID if the agent cannot assign users (it is not root, or
// IDRange.Usable failed).
func (d *Drivers) Owner(namespace string, g *cluster.TaskGroup, t *cluster.Task, allocUID int) (Owner, error) {
	if os.Geteuid() != 0 || t.Driver == DriverONNX && !d.host.Isolation {
		return AgentUser, nil
	}
	private := isolatesCommands(t.Driver) || t.Driver == DriverONNX
	switch {
	case IsContainer(t.Driver): // the engine looks the user up in the image
		return AgentUser, nil
	case t.User == "" && !private:
		return AgentUser, nil
	case runsAsNobody(g, t):
		return nobody, nil
	case private && (t.User == "" || t.User == "nobody"):
		if allocUID == 0 {
			return Owner{}, fmt.Errorf("the allocation has no dedicated user: %s", d.host.IsolateReason)
		}
		return Owner{allocUID, allocUID}, nil
	case t.Driver == DriverONNX:
		return Owner{}, fmt.Errorf("user %q: the onnx driver runs each worker as a dedicated user; remove the user setting",
			t.User)
	case isNumber(t.User):
		return Owner{}, fmt.Errorf("user %q is a number: use the name of an account", t.User)
	case private && !d.opts.HostUsers.Allows(namespace, t.User): // before the lookup, which would reveal the accounts
		return Owner{}, fmt.Errorf("user %q is not allowed in namespace %q on this node: remove the user setting, or "+
			"start the agent with --allow-user %s", t.User, namespace, grant.Entry(namespace, t.User))
	}
	u, err := user.Lookup(t.User)
	if err != nil {
		return Owner{}, fmt.Errorf("user %q: %w", t.User, err)
	}
	uid, err1 := strconv.Atoi(u.Uid)
	gid, err2 := strconv.Atoi(u.Gid)
	if err := errors.Join(err1, err2); err != nil {
		return Owner{}, fmt.Errorf("user %q: %w", t.User, err)
	}
	switch {
	case !private:
	case uid == 0 || gid == 0:
		return Owner{}, fmt.Errorf("user %q: running as root is not allowed with the exec driver", t.User)
	case d.opts.Users.contains(uid) || d.opts.Users.contains(gid):
		return Owner{}, fmt.Errorf("user %q: ID %d is reserved for allocations", t.User, uid)
	}
	return Owner{uid, gid}, nil
}
