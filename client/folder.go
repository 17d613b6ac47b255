package client

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
)

// A Folder holds weights for a server other than the ONNX worker, such as GGUF or safetensors files.
type Folder struct {
	apitype.Folder
	// Read calls read with the content of a file, and returns its error.
	Read func(ctx context.Context, path string, read func(io.Reader) error) error
	// Resend uploads the files that the registry has too, which repairs damaged copies.
	Resend bool
}

// PushFolder is like Push, but stores a folder as it is. It uploads only the files that the model does not have, from
// an earlier version or from an interrupted push. If progress is not nil, it is called with the bytes of those files.
func (c *Client) PushFolder(
	ctx context.Context, model string, opts PushOptions, f Folder, progress func(sent, size int64),
) (*cluster.ModelVersion, error) {
	if err := c.UploadFolder(ctx, model, opts, f, progress); err != nil {
		return nil, err
	}

	v := new(cluster.ModelVersion)
	err := c.inTurn(ctx, func(c *Client) error {
		return c.Call(ctx, http.MethodPut, []string{"models", model, "folder"}, opts.query(), f.Folder, v)
	})
	if err != nil {
		return nil, err
	}
	return v, nil
}

// UploadFolder is like PushFolder, but records no version. An apitype.PackageRequest can then name the files.
func (c *Client) UploadFolder(
	ctx context.Context, model string, opts PushOptions, f Folder, progress func(sent, size int64),
) error {
	if err := cluster.ValidModelName(model); err != nil {
		return err
	}
	var missing []string
	path := []string{"models", model, "uploads"}
	if err := c.Call(ctx, http.MethodPut, path, opts.query(), f.Folder, &missing); err != nil {
		return err
	}

	var files []cluster.ModelFile
	var sent, total int64
	for _, file := range f.Files {
		duplicate := slices.ContainsFunc(files, func(o cluster.ModelFile) bool { return o.Digest == file.Digest })
		if !duplicate && (f.Resend || slices.Contains(missing, file.Digest)) {
			files = append(files, file)
			total += file.Size
		}
	}
	for _, file := range files {
		err := c.inTurn(ctx, func(c *Client) error {
			return f.Read(ctx, file.Path, func(body io.Reader) error {
				if progress != nil {
					body = &progressReader{body: body, sent: sent, size: total, report: progress}
				}
				return c.upload(ctx, model, opts, file, body)
			})
		})
		if err != nil {
			return fmt.Errorf("%s: %w; the next push skips the files that have arrived", file.Path, err)
		}
		sent += file.Size
	}
	return nil
}

func (c *Client) upload(
	ctx context.Context, model string, opts PushOptions, f cluster.ModelFile, body io.Reader,
) error {
	if body = io.LimitReader(body, f.Size); f.Size == 0 {
		body = nil // net/http would send a body of unknown length
	}
	res, err := c.do(ctx, http.MethodPut, []string{"models", model, "uploads", f.Digest}, opts.query(), body, f.Size)
	if err != nil {
		return err
	}
	return decodeResponse(res, nil)
}
