package runner

import (
	"context"
	"errors"

	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/addon"
)

// openAccount starts to count the allocation's disk usage. The default ephemeral_disk is a limit only if the operator
// has limited the agent's share of the disk. An add-on is never stopped: tenants choose its files, and it limits them.
func (r *Alloc) openAccount() *disk.Account {
	owner := disk.Owner{
		ID: r.id, Dir: string(r.dir), Scratch: r.env.statusDir(r.id), User: r.User(), Recovered: !r.untouched(),
		Footprint: r.footprint, Stop: r.failDiskLimit,
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	owner.Namespace = r.alloc.Namespace
	owner.Volumes = len(r.group().Volumes) > 0
	if r.local.DiskExceeded { // recorded by a previous agent
		r.hurry() // without a Request, the account never calls failDiskLimit
		r.requestStop()
	} else if r.alloc.AllocatedResources != nil && !addon.IsJob(r.alloc.JobKey()) {
		owner.Request = r.alloc.AllocatedResources.Shared.DiskMB << 20
	}
	owner.Limited = owner.Request != cluster.DefaultDiskMB<<20 || r.env.Share.Disk
	return r.env.Hooks.Disk.Add(owner)
}

// confine puts the allocation's directory under a quota before its first task starts, and reports whether to go on.
func (r *Alloc) confine(ctx context.Context, account *disk.Account) bool {
	if !r.untouched() {
		account.Resume(string(r.dir))
		return true
	}

	untilStop, cancel := r.untilStopped(ctx, cluster.DiskHandoverTimeout) // inherited files take time
	defer cancel()
	if err := account.Confine(untilStop, string(r.dir)); err != nil && !errors.Is(err, context.Canceled) {
		r.fail(cluster.CauseSetup, err.Error())
		return false
	}
	return ctx.Err() == nil
}

func (r *Alloc) footprint() disk.Footprint {
	f := r.dir.Footprint()
	for _, t := range r.tasks {
		if run := t.Running(); run != nil {
			usage, _ := run.Usage() // the task may have exited
			f.PIDs = append(f.PIDs, usage.PIDs...)
		}
	}
	return f
}

// failDiskLimit stops the allocation and marks it as failed. The account calls it at most once.
func (r *Alloc) failDiskLimit(text string) {
	r.log.Warn("allocation exceeds its ephemeral_disk", "reason", text)
	r.update(func() {
		r.local.DiskExceeded = true
		r.local.Failure = text
		for _, t := range r.local.Tasks {
			if t.State.State != cluster.TaskStateDead {
				addEvent(t.State, driver.MessageEvent(driver.EventDiskExceeded, text))
			}
		}
	})
	r.hurry()
	r.requestStop()
}
