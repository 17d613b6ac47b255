package vision

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"mime"
	"mime/multipart"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
)

// ImageInput is the name of an input that every model with image settings accepts instead of its own: one image file,
// as BYTES of shape [1]. The request may have the parameters "top_k", "threshold" and "task"; see task.Query. The
// response has the outputs of task.Result.Tensors.
//
// The routes POST /v1/models/NAME/TASK translate to such a request. Gateways thus treat a photo like any other
// inference.
const ImageInput = "rxvision.image"

// Result is the part of a Response that its task sets.
type Result = task.Result

// Class is a label with its score.
type Class = task.Class

// TaskClassify is the task of a model whose settings name none.
const TaskClassify = task.Classify

// Tasks lists the names of the tasks that take an image.
var Tasks = task.Names(task.Photos)

// Response is the body of a response to POST /v1/models/NAME/TASK.
type Response struct {
	Model   string `json:"model"`
	Version uint64 `json:"version"`
	Result
}

// CutTask splits a path that ends with a task, such as /v1/models/m/classify.
func CutTask(path string) (rest, name string, found bool) {
	i := strings.LastIndexByte(path, '/')
	if i < 0 || !slices.Contains(Tasks, path[i+1:]) {
		return path, "", false
	}
	return path[:i], path[i+1:], true
}

// NewRequest converts a call of POST /v1/models/NAME/TASK to an inference request. The body is an image file, or a
// multipart form with one file. NewRequest rewrites *body in place, and the request aliases it. Errors have status 400.
func NewRequest(taskName, rawQuery, contentType string, body *[]byte) (*oip.Request, error) {
	query, err := url.ParseQuery(rawQuery)
	if err != nil {
		return nil, oip.Errorf(http.StatusBadRequest, "invalid query string: %v", err)
	}
	parameters := map[string]any{"task": taskName}
	if media, attributes, _ := mime.ParseMediaType(contentType); media == "multipart/form-data" {
		if *body, err = formFile(*body, attributes["boundary"], query); err != nil {
			return nil, oip.Errorf(http.StatusBadRequest, "invalid multipart form: %v", err)
		}
	}
	for _, name := range []string{"top_k", "threshold"} {
		if value := query.Get(name); value != "" {
			parameters[name] = value
		}
	}
	if _, err := ParseQuery(parameters); err != nil {
		return nil, err
	}
	if len(*body) == 0 {
		return nil, oip.Errorf(http.StatusBadRequest, "the body is empty: send an image file, such as a JPEG or PNG")
	}
	*body = slices.Insert(*body, 0, binary.LittleEndian.AppendUint32(nil, uint32(len(*body)))...)
	file := oip.Tensor{Name: ImageInput, Datatype: oip.BYTES, Shape: []int64{1}, Data: *body}
	return &oip.Request{Parameters: parameters, Inputs: []oip.Tensor{file}}, nil
}

// maxFormParts limits the parts of a multipart form.
const maxFormParts = 16

// formFile moves the only file in a multipart form to the start of form, and returns it. It adds the form's options to
// query.
func formFile(form []byte, boundary string, query url.Values) ([]byte, error) {
	parts := multipart.NewReader(bytes.NewReader(form), boundary)
	var file []byte
	for range maxFormParts {
		part, err := parts.NextRawPart()
		switch {
		case err == io.EOF && file == nil: //nolint:errorlint // a truncated form wraps io.EOF
			return nil, errors.New("it has no file")
		case err == io.EOF: //nolint:errorlint // as above
			return file, nil
		case err != nil:
			return nil, errors.New(errtext.Clip(err.Error()))
		case part.FormName() == "top_k" || part.FormName() == "threshold":
			value, _ := io.ReadAll(io.LimitReader(part, 64)) // the next part reports any error
			query.Set(part.FormName(), string(value))
			continue
		case part.FileName() == "" && !slices.Contains([]string{"file", "image"}, part.FormName()):
			continue
		case file != nil:
			return nil, errors.New("it has several files: send one image per request")
		}
		// The part's headers precede its content, so this never overwrites bytes that are still to be read.
		n := 0
		for err == nil {
			var more int
			more, err = part.Read(form[n:min(len(form), n+4096)])
			n += more
		}
		if !errors.Is(err, io.EOF) {
			return nil, err
		}
		file = form[:n]
	}
	return nil, fmt.Errorf("it has %d or more parts", maxFormParts)
}

// ParseQuery reads the parameters of a request with an image. Numbers may be given as strings. Errors have status 400.
func ParseQuery(parameters map[string]any) (q task.Query, err error) {
	if v, ok := parameters["top_k"]; ok {
		if q.TopK, err = strconv.Atoi(fmt.Sprint(v)); err != nil || q.TopK < 1 {
			return q, oip.Errorf(http.StatusBadRequest, "top_k is %q; want a positive integer", errtext.Clip(fmt.Sprint(v)))
		}
	}
	if v, ok := parameters["threshold"]; ok {
		if q.Threshold, err = strconv.ParseFloat(fmt.Sprint(v), 64); err != nil || !(q.Threshold >= 0 && q.Threshold <= 1) {
			return q, oip.Errorf(http.StatusBadRequest,
				"threshold is %q; want a probability from 0 to 1", errtext.Clip(fmt.Sprint(v)))
		}
		q.Threshold = max(q.Threshold, math.SmallestNonzeroFloat64) // 0 would select the default
	}
	q.Task, _ = parameters["task"].(string)
	return q, nil
}

// NewResponse decodes a worker's response to a request with an image. The error has status 502.
func NewResponse(from *oip.Response) (*Response, error) {
	result, ok := task.Decode(from.Outputs)
	if !ok {
		return nil, oip.Errorf(http.StatusBadGateway, "the replica's response has neither classes nor an embedding")
	}
	version, _ := strconv.ParseUint(from.ModelVersion, 10, 64) // the version is optional
	return &Response{Model: from.ModelName, Version: version, Result: result}, nil
}
