package hook

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strings"
	"time"

	"github.com/rxvision/rxvision/agent/dataset"
	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
)

// dataAttempts is how often a source is tried after errors that may pass. The pause doubles, from one second.
const dataAttempts = 6

// dataHook fetches the data of a task's workspace, and gives the task a view of it. It must run after the hooks that
// provide the task's credentials.
type dataHook struct{ cached }

func newData(b base) Hook { return &dataHook{newCached(b)} }

func (h *dataHook) BeforeStart(ctx context.Context, c *driver.Config) error {
	w := workspaceOf(h.task.Spec())
	if w == nil {
		return nil
	}
	for _, d := range w.Data {
		if err := h.add(ctx, c, d); err != nil {
			failure := retryable(driver.EventDownloadFailed, "download_error", fmt.Errorf("data %s: %w", d.Name, err))
			if isPermanent(err) {
				failure.Cause = cluster.CauseInvalid
			}
			return failure
		}
	}
	return nil
}

func (h *dataHook) add(ctx context.Context, c *driver.Config, d cluster.DataSource) error {
	notice := func(text string) {
		h.task.Emit(c.Env.Redact(driver.MessageEvent(driver.EventDownloading, `The data folder "`+d.Name+`" `+text)))
	}
	for attempt := 1; ; attempt++ {
		dir, err := h.fetch(ctx, c, d, notice)
		if err == nil {
			return c.AddData(ctx, driver.ViewName(d.Name), dir)
		}
		futileHere := isPermanent(err) || errors.Is(err, dircache.ErrFull)
		if futileHere || attempt == dataAttempts || ctx.Err() != nil {
			return err
		}
		notice(fmt.Sprintf("is tried again: %v", err))
		if !sleep.For(ctx, sleep.Pause(time.Second, time.Minute, attempt-1)) {
			return ctx.Err()
		}
	}
}

// fetch has a helper bring the data into the cache, and returns its directory. It notes the list of files for the
// task's next attempt.
func (h *dataHook) fetch(
	ctx context.Context, c *driver.Config, d cluster.DataSource, notice func(string),
) (dir string, _ error) {
	o := helper.Options{Namespace: c.Alloc.Namespace, Notice: func(m helper.Message) { notice(m.Text) }}
	if d.InBucket() {
		o.Network = h.node.Downloader.Transport(c.Alloc.Namespace)
	} else {
		o.Store = h.store()
	}
	fetcher, err := h.node.Helpers.Start(o)
	if err != nil {
		return "", err
	}
	defer fetcher.Close()

	note := "data-" + driver.ViewName(d.Name) + ".gz"
	source := dataSource(d, c.Env)
	if pin, err := openNote(c, note); err == nil { // the first attempt has none
		defer pin.Close()
		source.Files = []*os.File{pin}
	}
	entry, pinned, err := h.node.Data.Fetch(ctx, dataset.Request{
		Helper: fetcher, Tenant: tenantOf(h.task.Spec()), Key: d.CacheKey(c.Alloc.Namespace), Source: source,
		Waiting: func() { notice("is being fetched for another task") },
	})
	if err != nil {
		return "", err
	}
	h.keep(entry)
	h.node.CacheChanged()

	if pinned {
		return entry.Dir(), nil
	}
	err = replaceNote(c, note, func(f *os.File) error {
		_, err := helper.WritePin.Call(ctx, fetcher.Conn, helper.Attached{Files: []*os.File{f}})
		return err
	})
	if _, local := errors.AsType[*fs.PathError](err); local {
		err = cluster.Errorf(cluster.CodeInvalid, "%v", err)
	}
	return entry.Dir(), err
}

func dataSource(d cluster.DataSource, env *driver.Env) helper.DataSource {
	source := helper.DataSource{Location: d.Location(), Path: d.Path, Label: d.Source}
	if strings.HasPrefix(d.Source, cluster.FolderPrefix) { // each upload has another reference
		source.Label = cluster.FolderPrefix + strings.TrimPrefix(d.Source, d.Location())
	}
	if d.Path != "" {
		source.Label += " " + d.Path
	}
	if d.InBucket() {
		source.Env = map[string]string{}
		for _, name := range cluster.BucketVariables {
			source.Env[name], _ = env.Get(name)
		}
	}
	return source
}
