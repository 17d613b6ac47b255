package engine

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/client"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
)

const (
	// loadedRepository is the repository name for images that are loaded from archives. The domain .invalid is
	// reserved, so no image can be pulled under this name.
	loadedRepository = "rxvision.invalid/loaded"
)

// Load returns the image in a Docker or OCI archive, which may be compressed with gzip or bzip2. If the archive has
// several images, r.Name selects one.
//
// Load discards the image names in the archive. Otherwise an archive could replace another tenant's image by using the
// same name. The image is named after the archive's hash instead, and only tasks in r.Namespace may use it.
func (e *Engine) Load(ctx context.Context, archive *os.File, r ImageRequest) (*Image, error) {
	hash := sha256.New()
	hash.Write(fmt.Appendf(nil, "%q%q", r.Namespace, r.Name))
	if _, err := io.Copy(hash, contextReader{ctx, io.NewSectionReader(archive, 0, helper.MaxImageBytes)}); err != nil {
		return nil, err
	}
	key := transferKey{name: fmt.Sprintf("%s:%x", loadedRepository, hash.Sum(nil)), grant: "namespace " + r.Namespace}
	if img, err := e.cached(ctx, key.name, key.grant); img != nil || err != nil {
		return img, err
	}
	r.Notice("Loading image archive")
	return e.share(ctx, key, &r, func(ctx context.Context, p *progress) error {
		renamed, w, err := os.Pipe()
		if err != nil {
			return err
		}
		result := make(chan error, 1)
		go func() {
			defer w.Close() // after an error, the engine finds no metadata, which comes last
			result <- rename(ctx, w, archive, r, key.name)
		}()
		messages, err := e.ImageLoad(ctx, renamed, client.ImageLoadWithQuiet(true))
		if err == nil {
			err = p.follow(messages)
		}
		_ = renamed.Close()
		if cause := <-result; errdefs.IsInvalidArgument(cause) || errors.Is(cause, helper.ErrEnded) {
			return cause
		}
		return err
	})
}

// contextReader fails once its context is done.
type contextReader struct {
	ctx context.Context
	r   io.Reader
}

func (c contextReader) Read(p []byte) (int, error) {
	if err := c.ctx.Err(); err != nil {
		return 0, err
	}
	return c.r.Read(p)
}

// rename has a helper copy an archive to w, with only the wanted image under a new name.
func rename(ctx context.Context, w, archive *os.File, r ImageRequest, name string) error {
	h, err := r.Helpers.Start(helper.Options{Namespace: r.Namespace})
	if err != nil {
		return err
	}
	defer h.Close()

	_, err = helper.RenameImage.Call(ctx, h.Conn, helper.ImageArchive{
		Wanted: r.Name, Name: name, Attached: helper.Attached{Files: []*os.File{archive, w}},
	})
	if cluster.CodeOf(err) == cluster.CodeInvalid {
		return errdefs.ErrInvalidArgument.WithMessage(err.Error())
	}
	return err
}
