package client

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
)

// PushOptions holds the metadata of a pushed model. A new model belongs to Namespace, or to the default namespace if
// Namespace is empty.
//
// JobID and AllocID identify the job and allocation that produced the model. Both must belong to the namespace selected
// by the Namespace field. Their records are retained for as long as the model version exists.
type PushOptions struct {
	Description               string
	Namespace, JobID, AllocID string
}

func (o PushOptions) query() url.Values {
	query := url.Values{}
	for name, value := range map[string]string{
		"description": o.Description, "namespace": o.Namespace, "job": o.JobID, "alloc": o.AllocID,
	} {
		if value != "" {
			query.Set(name, value)
		}
	}
	return query
}

// Push uploads an ONNX file as the next version of a model. The size is in bytes. Push returns the new version, or an
// existing version with identical content. If progress is not nil, it is called with the number of bytes sent so far.
//
// If the server is at its limit of uploads, Push waits for up to an hour. That needs a body that can be read again,
// such as an *os.File or a *bytes.Reader. Other bodies wait only as long as the server queues them.
func (c *Client) Push(
	ctx context.Context, model string, opts PushOptions, body io.Reader, size int64, progress func(sent, size int64),
) (v *cluster.ModelVersion, err error) {
	file, ok := body.(interface {
		io.ReaderAt
		io.Seeker
	})
	var start int64
	if ok {
		start, err = file.Seek(0, io.SeekCurrent) // fails for a pipe
	}
	if !ok || err != nil {
		return c.push(ctx, model, opts, "onnx", body, size, progress)
	}

	err = c.inTurn(ctx, func(c *Client) (err error) {
		v, err = c.push(ctx, model, opts, "onnx", io.NewSectionReader(file, start, size), size, progress)
		return err
	})
	return v, err
}

// PushDir is like Push, but uploads a model directory in Triton's layout. The directory holds config.pbtxt, the files
// it references, and a single version in the subdirectory "1". The files argument maps paths within the model
// directory to local paths.
func (c *Client) PushDir(
	ctx context.Context, model string, opts PushOptions, files map[string]string, progress func(sent, size int64),
) (v *cluster.ModelVersion, err error) {
	err = c.inTurn(ctx, func(c *Client) error {
		archive, size, err := tarOf(files)
		if err != nil {
			return err
		}
		defer archive.Close()
		v, err = c.push(ctx, model, opts, "tar", archive, size, progress)
		return err
	})
	return v, err
}

// PushStored is like Push for a model among the files of a run, which the servers copy. The token needs read-fs.
func (c *Client) PushStored(
	ctx context.Context, model string, opts PushOptions, m apitype.StoredModel,
) (*cluster.ModelVersion, error) {
	v := new(cluster.ModelVersion)
	return v, c.inTurn(ctx, func(c *Client) error {
		return c.Call(ctx, http.MethodPut, []string{"models", model, "stored"}, opts.query(), m, v)
	})
}

func (c *Client) push(
	ctx context.Context, model string, opts PushOptions, format string, body io.Reader, size int64,
	progress func(sent, size int64),
) (*cluster.ModelVersion, error) {
	if err := cluster.ValidModelName(model); err != nil {
		return nil, err // checked here because an invalid name could produce a URL for the wrong route
	}
	if progress != nil {
		body = &progressReader{body: body, size: size, report: progress}
	}
	query := opts.query()
	query.Set("format", format)
	res, err := c.do(ctx, http.MethodPut, []string{"models", model}, query, io.LimitReader(body, size), size)
	if err != nil {
		return nil, err
	}
	v := new(cluster.ModelVersion)
	return v, decodeResponse(res, v)
}

// Models lists all models by name.
func (c *Client) Models(ctx context.Context) ([]*cluster.Model, error) {
	var out []*cluster.Model
	return out, c.call(ctx, http.MethodGet, []string{"models"}, nil, &out)
}

// Model returns a model with its versions, newest first.
func (c *Client) Model(ctx context.Context, name string) (*apitype.ModelInfo, error) {
	if err := cluster.ValidModelName(name); err != nil {
		return nil, err
	}
	out := new(apitype.ModelInfo)
	if err := c.call(ctx, http.MethodGet, []string{"models", name}, nil, out); err != nil {
		return nil, err
	}
	return out, nil
}

// ModelVersion returns one version of a model.
func (c *Client) ModelVersion(ctx context.Context, name string, version uint64) (*cluster.ModelVersion, error) {
	out := new(cluster.ModelVersion)
	path := []string{"models", name, "versions", fmt.Sprint(version)}
	if err := c.call(ctx, http.MethodGet, path, nil, out); err != nil {
		return nil, err
	}
	return out, nil
}

// SetAlias points a model alias at a version. Jobs that follow the alias roll out that version.
func (c *Client) SetAlias(ctx context.Context, name, alias string, version uint64) error {
	_, err := c.MoveAlias(ctx, name, alias, apitype.AliasRequest{Version: version})
	return err
}

// MoveAlias is like SetAlias, but can also roll back, and identifies the move. It does not wait for the rollout.
func (c *Client) MoveAlias(
	ctx context.Context, name, alias string, req apitype.AliasRequest,
) (*apitype.AliasResponse, error) {
	out := new(apitype.AliasResponse)
	return out, c.call(ctx, http.MethodPut, []string{"models", name, "alias", alias}, req, out)
}

// MoveAliasWhenEvaluated is like MoveAlias, but waits for the evaluations that the alias requires. It calls waiting
// with each new reason to wait. If ctx ends first, the evaluations go on, and the alias stays.
func (c *Client) MoveAliasWhenEvaluated(
	ctx context.Context, name, alias string, req apitype.AliasRequest, waiting func(reason string),
) (*apitype.AliasResponse, error) {
	const maxPause = 10 * time.Second // each attempt is an entry in the servers' log
	req.Retry = true
	reason := ""
	for pause := time.Second; ; pause = min(pause*5/4, maxPause) {
		res, err := c.MoveAlias(ctx, name, alias, req)
		switch {
		case cluster.CodeOf(err) == cluster.CodePending:
			if err.Error() != reason {
				reason = err.Error()
				waiting(reason)
			}
		case reason == "" || !Temporary(err):
			return res, err
		}
		req.Retry = false
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// Evaluate starts the evaluation of a version, or returns a job for the caller to run; see apitype.EvaluationRequest.
// The result appears in the version's Evaluations.
func (c *Client) Evaluate(
	ctx context.Context, name string, version uint64, req apitype.EvaluationRequest,
) (*apitype.EvaluationJob, error) {
	out := new(apitype.EvaluationJob)
	path := []string{"models", name, "versions", strconv.FormatUint(version, 10), "evaluations"}
	return out, c.call(ctx, http.MethodPut, path, req, out)
}

// Require makes every promotion of an alias wait for an evaluation.
func (c *Client) Require(
	ctx context.Context, name, alias string, req apitype.RequirementRequest,
) (*cluster.AliasRequirement, error) {
	out, err := c.SetRequirement(ctx, name, alias, req)
	return &out.AliasRequirement, err
}

// SetRequirement is like Require, and also returns the servers' warnings.
func (c *Client) SetRequirement(
	ctx context.Context, name, alias string, req apitype.RequirementRequest,
) (*apitype.RequirementResponse, error) {
	out := new(apitype.RequirementResponse)
	return out, c.call(ctx, http.MethodPut, []string{"models", name, "alias", alias, "requirement"}, req, out)
}

// RemoveRequirement undoes Require.
func (c *Client) RemoveRequirement(ctx context.Context, name, alias string) error {
	return c.call(ctx, http.MethodDelete, []string{"models", name, "alias", alias, "requirement"}, nil, nil)
}

// ModelHistory returns the moves of a model's aliases, newest first.
func (c *Client) ModelHistory(ctx context.Context, name string) (out []*cluster.AliasMove, err error) {
	err = c.get(ctx, []string{"models", name, "history"}, nil, &out)
	return out, err
}

// DeleteModel deletes a version of a model, or the whole model if version is 0. It fails if they are in use.
func (c *Client) DeleteModel(ctx context.Context, name string, version uint64) error {
	path := []string{"models", name}
	if version != 0 {
		path = append(path, "versions", fmt.Sprint(version))
	}
	return c.call(ctx, http.MethodDelete, path, nil, nil)
}

// SetModelRetention sets which versions of a model are kept, and deletes the others. The zero value keeps all.
func (c *Client) SetModelRetention(ctx context.Context, name string, r cluster.ModelRetention) error {
	return c.call(ctx, http.MethodPut, []string{"models", name, "retention"}, r, nil)
}

// ShareModel sets the namespaces whose jobs may serve a model.
func (c *Client) ShareModel(
	ctx context.Context, name string, namespaces apitype.ModelNamespaces,
) (*cluster.Model, error) {
	out := new(cluster.Model)
	return out, c.call(ctx, http.MethodPut, []string{"models", name, "namespaces"}, &namespaces, out)
}

// DeleteAlias removes an alias. It fails if a job follows the alias.
func (c *Client) DeleteAlias(ctx context.Context, name, alias string) error {
	return c.call(ctx, http.MethodDelete, []string{"models", name, "alias", alias}, nil, nil)
}

// LinkModel makes a model follow the aliases of a registered model in the MLflow workspace of a namespace. An empty
// registered name means the model's own. If that link already exists, LinkModel only returns it.
func (c *Client) LinkModel(ctx context.Context, name, namespace, registered string) (*cluster.ModelLink, error) {
	out := new(cluster.ModelLink)
	query := url.Values{"namespace": {namespace}}
	body := struct{ Name string }{registered}
	return out, c.Call(ctx, http.MethodPut, []string{"models", name, "link"}, query, body, out)
}

// ModelLink returns a model's link to MLflow. The error has cluster.CodeNotFound if there is none.
func (c *Client) ModelLink(ctx context.Context, name string) (*cluster.ModelLink, error) {
	out := new(cluster.ModelLink)
	return out, c.call(ctx, http.MethodGet, []string{"models", name, "link"}, nil, out)
}

// UnlinkModel removes a model's link to MLflow. Its versions and aliases stay.
func (c *Client) UnlinkModel(ctx context.Context, name string) error {
	return c.call(ctx, http.MethodDelete, []string{"models", name, "link"}, nil, nil)
}

// Artifact returns the content and size of an artifact. The caller must close the reader and verify the digest.
func (c *Client) Artifact(ctx context.Context, digest string) (io.ReadCloser, int64, error) {
	res, err := c.do(ctx, http.MethodGet, []string{"artifacts", digest}, nil, nil, 0)
	if err != nil {
		return nil, 0, err
	}
	return res.Body, res.ContentLength, nil
}
