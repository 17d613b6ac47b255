package vision

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"mime"
	"mime/multipart"
	"net/http"
	"net/url"
	"slices"
	"strconv"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
)

// ImageInput is the name of an input that every model with image settings accepts instead of its own: one image file,
// as BYTES of shape [1]. The request's parameters may be "task" and the fields of task.Options. The
// response has the outputs of task.Result.Tensors.
//
// The routes POST /v1/models/NAME/TASK translate to such a request. Gateways thus treat a photo like any other
// inference.
const ImageInput = "rxvision.image"

// TensorsOutput can be the only output that a request with ImageInput asks for. The response then holds the inputs that
// the model would get for the photo, and the model does not run.
const TensorsOutput = "rxvision.tensors"

// HasImage reports whether a request starts with ImageInput.
func HasImage(r *oip.Request) bool { return len(r.Inputs) > 0 && r.Inputs[0].Name == ImageInput }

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

// NewRequest converts a call of POST /v1/models/NAME/TASK to an inference request. The body is an image file, or a
// multipart form with one file. The query and the form's other fields are options, except for the given names of the
// query. NewRequest rewrites *body in place, and the request aliases it. Errors have status 400.
func NewRequest(taskName, rawQuery, contentType string, body *[]byte, except ...string) (*oip.Request, error) {
	query, err := url.ParseQuery(rawQuery)
	if err != nil {
		return nil, oip.Errorf(http.StatusBadRequest, "invalid query string: %v", err)
	}
	for _, name := range except {
		query.Del(name)
	}
	if media, attributes, _ := mime.ParseMediaType(contentType); media == "multipart/form-data" {
		if *body, err = formFile(*body, attributes["boundary"], query); err != nil {
			return nil, oip.Errorf(http.StatusBadRequest, "invalid multipart form: %v", err)
		}
	}
	options, err := task.ParseOptions(query)
	if err != nil {
		return nil, err
	}
	if len(*body) == 0 {
		return nil, oip.Errorf(http.StatusBadRequest, "the body is empty: send an image file, such as a JPEG or PNG")
	}

	parameters := map[string]any{taskParameter: taskName}
	for name, text := range options.Texts() {
		parameters[name] = text
	}
	*body = slices.Insert(*body, 0, binary.LittleEndian.AppendUint32(nil, uint32(len(*body)))...)
	file := oip.Tensor{Name: ImageInput, Datatype: oip.BYTES, Shape: []int64{1}, Data: *body}
	return &oip.Request{Parameters: parameters, Inputs: []oip.Tensor{file}}, nil
}

// maxFormParts limits the parts of a multipart form.
const maxFormParts = 1100

// formFile moves the only file in a multipart form to the start of form, and returns it. It adds the form's options to
// query.
func formFile(form []byte, boundary string, query url.Values) ([]byte, error) {
	parts := multipart.NewReader(bytes.NewReader(form), boundary)
	var file []byte
	room := task.MaxOption
	inQuery := maps.Clone(query)
	for range maxFormParts {
		part, err := parts.NextRawPart()
		switch {
		case err == io.EOF && file == nil: //nolint:errorlint // a truncated form wraps io.EOF
			return nil, errors.New("it has no file")
		case err == io.EOF: //nolint:errorlint // as above
			return file, nil
		case err != nil:
			return nil, errors.New(errtext.Clip(err.Error()))
		case part.FileName() == "" && inQuery.Has(part.FormName()):
			return nil, fmt.Errorf("its option %q is also in the query", errtext.Clip(part.FormName()))
		case part.FileName() == "" && !slices.Contains([]string{"file", "image"}, part.FormName()):
			value, _ := io.ReadAll(io.LimitReader(part, int64(room)+1)) // the next part reports any error
			room -= len(value) + len(part.FormName())
			if room < 0 {
				return nil, fmt.Errorf("its options have more than %d bytes", task.MaxOption)
			}
			query.Add(part.FormName(), string(value))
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

// taskParameter is the parameter with the task that the client expects. Without it, the model's own applies.
const taskParameter = "task"

// ParseParameters reads the parameters of a request with an image. Any value may be a string. Errors have status 400.
func ParseParameters(parameters map[string]any) (taskName string, o task.Options, err error) {
	texts := map[string][]string{}
	for name, value := range parameters {
		if name != taskParameter && !oip.IsProtocolParameter(name) {
			texts[name] = []string{fmt.Sprint(value)}
		}
	}
	taskName, _ = parameters[taskParameter].(string)
	o, err = task.ParseOptions(texts)
	return taskName, o, err
}

// NewResponse decodes a worker's response to a request with an image. The error has status 502.
func NewResponse(from *oip.Response) (*Response, error) {
	result, ok := task.Decode(from.Outputs)
	if !ok {
		return nil, oip.Errorf(http.StatusBadGateway, "the replica's response is not the result of a task for images")
	}
	version, _ := strconv.ParseUint(from.ModelVersion, 10, 64) // the version is optional
	return &Response{Model: from.ModelName, Version: version, Result: result}, nil
}
