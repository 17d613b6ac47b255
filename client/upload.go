//go:build linux || darwin

package client

import (
	"context"
	"net/url"
	"strings"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
)

// uploadAttempts is how often a request is sent if the servers cannot be reached. The pause doubles, from one second.
const uploadAttempts = 5

// A LocalFile is a regular file, a directory or a link. It has a Path in its folder with slashes, the Info from Lstat,
// and the target of a Link.
type LocalFile = tree.LocalFile

// ListFiles returns everything below a folder, including hidden files. Remove what must stay here before an upload.
func ListFiles(dir string) ([]LocalFile, error) { return tree.ListFiles(dir) }

// An Upload describes a folder of code or data.
type Upload struct {
	Name     string // a later upload with this name sends only what has changed
	Dir      string
	Files    []LocalFile             // in a repeatable order, parents first
	Progress func(done, total int64) // receives bytes; may be nil

	// Share lets the upload join a folder of another name that has equal files, as long as there is none with Name.
	Share bool
}

// Upload stores files as the next version of a folder in the client's namespace. It returns the data location of that
// version, and the bytes that it sent. After an error, there is no new version.
func (c *Client) Upload(ctx context.Context, f Upload) (ref string, sent int64, err error) {
	dir, err := taskfs.Open(f.Dir)
	if err != nil {
		return "", 0, err
	}
	defer dir.Close()

	u := tree.FolderUpload{Dir: dir, Files: f.Files, Progress: f.Progress}
	u.Put = func(ctx context.Context, object string, data []byte) error {
		return c.retry(ctx, func() error { return c.PutFolderObject(ctx, f.Name, object, data) })
	}
	base, err := c.uploadBase(ctx, f, u)
	if err != nil {
		return "", 0, err
	}
	if base != nil {
		f.Name = strings.TrimPrefix(base.JobID, cluster.FolderPrefix)
		u.Base = &base.StoredCheckpoint
		u.Get = func(ctx context.Context, object string) ([]byte, error) {
			return c.CheckpointObject(ctx, base.Namespace, base.ID, object)
		}
	}

	for {
		done, err := tree.UploadFolder(ctx, u)
		if err == nil {
			sent += done.Sent
			err = c.retry(ctx, func() (err error) {
				ref, err = c.PutFolder(ctx, f.Name, apitype.FolderVersion{Parts: done.Parts, Bases: done.Bases})
				return err
			})
		}
		code := cluster.CodeOf(err)
		if baseIsGone := code == cluster.CodeConflict || code == cluster.CodeNotFound; !baseIsGone || u.Base == nil {
			return ref, sent, err
		}
		u.Base = nil
	}
}

// uploadBase returns the stored version whose data an upload should reuse, or nil.
func (c *Client) uploadBase(ctx context.Context, f Upload, u tree.FolderUpload) (base *apitype.Checkpoint, _ error) {
	if !f.Share {
		return c.UploadedFolder(ctx, f.Name)
	}
	local, err := u.Fingerprint()
	if err != nil {
		return nil, err
	}
	query := url.Values{"metadata": {local.Metadata}, "sample": {local.Sample}}
	err = c.get(ctx, []string{"folder", f.Name}, query, &base)
	return base, err
}

// retry repeats a request that fails temporarily. A folder has many requests, so they use the server's queue at once.
func (c *Client) retry(ctx context.Context, call func() error) error {
	pauses := sleep.Backoff(time.Second, time.Minute)
	for attempt := 1; ; attempt++ {
		err := c.inTurn(ctx, func(*Client) error { return call() })
		final := !Temporary(err) || isBusy(err)
		if final || attempt == uploadAttempts || !sleep.For(ctx, pauses.Next()) {
			return err
		}
	}
}
