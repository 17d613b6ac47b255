package client

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"net/url"

	"github.com/rxvision/rxvision/client/apitype"
)

// maxCheckpointObject exceeds the size of every object of a checkpoint, in bytes.
const maxCheckpointObject = 8 << 20

// Checkpoints returns the stored checkpoints of a job, or of all jobs if job is "". Those of one group and index are
// listed oldest first. The namespace may be "*".
func (c *Client) Checkpoints(ctx context.Context, namespace, job string) (list []apitype.Checkpoint, err error) {
	err = c.get(ctx, []string{"checkpoints"}, url.Values{"namespace": {namespace}, "job": {job}}, &list)
	return list, err
}

// DeleteCheckpoint deletes a stored checkpoint.
func (c *Client) DeleteCheckpoint(ctx context.Context, namespace, id string) error {
	return c.Call(ctx, http.MethodDelete, []string{"checkpoint", id}, url.Values{"namespace": {namespace}}, nil, nil)
}

// CheckpointObject returns one of the objects that hold a checkpoint's data. It does not verify the object.
func (c *Client) CheckpointObject(ctx context.Context, namespace, id, name string) ([]byte, error) {
	path := []string{"checkpoint", id, "object", name}
	res, err := c.do(ctx, http.MethodGet, path, url.Values{"namespace": {namespace}}, nil, 0)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()
	return io.ReadAll(io.LimitReader(res.Body, maxCheckpointObject))
}

// UploadedFolder returns the newest version of a folder in the client's namespace, or nil if there is none.
func (c *Client) UploadedFolder(ctx context.Context, name string) (version *apitype.Checkpoint, err error) {
	err = c.get(ctx, []string{"folder", name}, nil, &version)
	return version, err
}

// PutFolderObject uploads an object for the next version of a folder.
func (c *Client) PutFolderObject(ctx context.Context, folder, name string, data []byte) error {
	path := []string{"folder", folder, "object", name}
	res, err := c.do(ctx, http.MethodPut, path, nil, bytes.NewReader(data), int64(len(data)))
	if err != nil {
		return err
	}
	return res.Body.Close()
}

// PutFolder adds a version to a folder, and returns its reference for rx_code and rx_data.
func (c *Client) PutFolder(ctx context.Context, name string, version apitype.FolderVersion) (string, error) {
	var out apitype.FolderRef
	err := c.call(ctx, http.MethodPut, []string{"folder", name}, version, &out)
	return out.Ref, err
}
