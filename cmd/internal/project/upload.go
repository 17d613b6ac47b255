package project

import (
	"context"
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
)

// uploadAttempts is how often a request is sent if the servers cannot be reached. The pause doubles, from one second.
const uploadAttempts = 5

var notPlain = regexp.MustCompile(`[^a-z0-9]+`)

// Name returns a short, plain form of the folder's name.
func (f *Folder) Name() string {
	name := strings.Trim(fmt.Sprintf("%.30s", notPlain.ReplaceAllString(strings.ToLower(filepath.Base(f.Dir)), "-")), "-")
	if name == "" {
		return "run"
	}
	return name
}

// Upload stores the files as the next version of the folder, in the client's namespace. It returns the reference to
// that version, and the bytes that it sent. After an error, there is no new version.
func (f *Folder) Upload(
	ctx context.Context, api *client.Client, progress func(done, total int64),
) (ref string, sent int64, err error) {
	host, _ := os.Hostname() // without it, hosts share a name, and upload more
	name := fmt.Sprintf("%s-%.5x", f.Name(), sha256.Sum256([]byte(host+" "+f.Dir)))
	dir, err := taskfs.Open(f.Dir)
	if err != nil {
		return "", 0, err
	}
	defer dir.Close()

	u := tree.FolderUpload{Dir: dir, Files: f.Files, Progress: progress}
	u.Put = func(ctx context.Context, object string, data []byte) error {
		return retry(ctx, func() error { return api.PutFolderObject(ctx, name, object, data) })
	}
	base, err := api.UploadedFolder(ctx, name)
	if err != nil {
		return "", 0, err
	}
	if base != nil {
		u.Base = &base.StoredCheckpoint
		u.Get = func(ctx context.Context, object string) ([]byte, error) {
			return api.CheckpointObject(ctx, base.Namespace, base.ID, object)
		}
	}

	for {
		done, err := tree.UploadFolder(ctx, u)
		if err == nil {
			sent += done.Sent
			err = retry(ctx, func() (err error) {
				ref, err = api.PutFolder(ctx, name, apitype.FolderVersion{Parts: done.Parts, Bases: done.Bases})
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

func retry(ctx context.Context, call func() error) error {
	for attempt := 1; ; attempt++ {
		err := call()
		if !client.Temporary(err) || attempt == uploadAttempts || !sleep.For(ctx, time.Second<<(attempt-1)) {
			return err
		}
	}
}
