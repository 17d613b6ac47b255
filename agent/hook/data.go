package hook

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/rxvision/rxvision/agent/dataset"
	"github.com/rxvision/rxvision/agent/driver"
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
			return retryable(driver.EventDownloadFailed, "download_error", fmt.Errorf("data %s: %w", d.Name, err))
		}
	}
	return nil
}

func (h *dataHook) add(ctx context.Context, c *driver.Config, d cluster.DataSource) error {
	note := "data-" + d.Name + ".gz"
	r := dataset.Request{
		Cache: h.node.Cache, Tenant: tenantOf(h.task.Spec()), Key: d.CacheKey(c.Alloc.Namespace),
		Source: dataset.Stored(h.node.Checkpoints(c.Alloc.ID), d.Location()), Pin: readNote(c, note), Label: d.Source,
		Notice: func(text string) {
			h.task.Emit(c.Env.Redact(driver.MessageEvent(driver.EventDownloading, "Data "+d.Name+" "+text)))
		},
	}
	if strings.HasPrefix(d.Source, cluster.FolderPrefix) { // each upload has another reference
		r.Label = cluster.FolderPrefix + strings.TrimPrefix(d.Source, d.Location())
	}
	if d.InBucket() {
		bucket, err := h.node.Downloader.OpenBucket(c.Alloc.Namespace, d.Location(), func(name string) string {
			value, _ := c.Env.Get(name)
			return value
		})
		if err != nil {
			return err
		}
		defer bucket.Close()
		r.Source = bucket
		r.Origin = bucket.Origin()
	}

	for attempt := 1; ; attempt++ {
		entry, pin, err := dataset.Fetch(ctx, r)
		if err == nil {
			h.keep(entry)
			h.node.CacheChanged()
			if err := writeNote(c, note, pin); err != nil {
				return err
			}
			return c.AddData(d.Name, entry.Dir())
		}
		code := cluster.CodeOf(err)
		if code == cluster.CodeInvalid || code == cluster.CodeForbidden || attempt == dataAttempts || ctx.Err() != nil {
			return err
		}
		r.Notice(fmt.Sprintf("is tried again: %v", err))
		if !sleep.For(ctx, time.Second<<(attempt-1)) {
			return ctx.Err()
		}
	}
}
