// Package fill replaces the entity keys in a request with the features that a model takes.
package fill

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/feast"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// Values holds the features of one request's entities. Retries, the cache key, the record and copies for
// canaries all use the same values. It is immutable, and does not alias the request.
type Values struct {
	job      *cluster.TaskFeatures // what the values were read for
	plan     *feast.Plan
	entities map[string][]any // by key
	result   *feast.Result
	bytes    int64 // the memory that reading took
}

// Size returns the memory of v, which may be nil, in bytes.
func (v *Values) Size() int64 {
	if v == nil {
		return 0
	}
	return v.bytes
}

// Serves reports whether v, which may be nil, was read from the service of f, with the same keys and features.
func (v *Values) Serves(f *routing.Features) bool {
	if v == nil || v.job.Project != f.Project || v.job.Service != f.Service {
		return false
	}
	return slices.Equal(v.job.Keys, f.Keys) && slices.Equal(v.job.Features, f.Features)
}

// Read reads the features of the entities that r names. It ignores what the service has gained since the job
// was submitted: that may need other keys, or fail to be read.
func Read(
	ctx context.Context, projects *feast.Projects, f *routing.Features, r *oip.Request, reserve func(int64) error,
) (*Values, error) {
	v := &Values{job: f.TaskFeatures, entities: map[string][]any{}}
	err := checkRequestInputs(f, r)
	if err != nil {
		return nil, err
	}
	project, err := projects.Project(f.Project)
	if err == nil {
		v.plan, err = project.ServicePart(f.Service, f.ID(), func(name string) bool { return hasField(f.Features, name) })
	}
	if status := oip.StatusOf(err); status/100 == 4 { // the original error could name what the caller may not read
		return nil, oip.Errorf(http.StatusInternalServerError, "the model's feature service %q of project %q is "+
			"unavailable on this gateway: check its --feature-store, and `rxvision feature list`", f.Service, f.Project)
	}
	if err != nil {
		return nil, err
	}

	if slices.ContainsFunc(v.plan.Inputs, func(in feast.Input) bool { return !hasField(f.Keys, in.Name) }) {
		return nil, oip.Errorf(http.StatusInternalServerError, "the keys of feature service %q have changed: "+
			"restore them, or run the model's job again", f.Service)
	}
	for _, key := range f.Keys {
		if v.entities[key.Name], err = keyValues(key, inputNamed(r, key.Name)); err != nil {
			return nil, err
		}
	}
	columns := v.entities
	if len(f.Keys) == 0 && len(r.Inputs) > 0 && len(r.Inputs[0].Shape) > 0 { // features without an entity
		columns = map[string][]any{"": make([]any, min(r.Inputs[0].Shape[0], feast.MaxEntities+1))}
	}
	v.result, err = v.plan.Read(ctx, columns, func(bytes int64) error {
		v.bytes += bytes
		return reserve(bytes)
	})
	return v, err
}

func hasField(fields []cluster.FeatureField, name string) bool {
	return slices.ContainsFunc(fields, func(f cluster.FeatureField) bool { return f.Name == name })
}

func inputNamed(r *oip.Request, name string) *oip.Tensor {
	if i := slices.IndexFunc(r.Inputs, func(t oip.Tensor) bool { return t.Name == name }); i >= 0 {
		return &r.Inputs[i]
	}
	return nil
}

// checkRequestInputs rejects a request that lacks a key, or that tries to set features itself.
func checkRequestInputs(f *routing.Features, r *oip.Request) error {
	if f.Err != nil {
		return oip.Errorf(http.StatusInternalServerError, "the features of the model's job do not fit it: %v", f.Err)
	}
	expected := func() string {
		var names []string
		for _, t := range f.Request {
			names = append(names, t.Name)
		}
		return errtext.Names(names)
	}
	for _, in := range f.Filled {
		if !hasField(f.Keys, in.Name) && inputNamed(r, in.Name) != nil {
			return oip.Errorf(http.StatusBadRequest, "input %q comes from the feature store and cannot be sent; send: %s",
				in.Name, expected())
		}
	}
	for _, key := range f.Keys {
		if inputNamed(r, key.Name) == nil {
			return oip.Errorf(http.StatusBadRequest, "input %q is missing: the model's features need it; send: %s",
				key.Name, expected())
		}
	}
	return nil
}

// keyValues returns the elements of a tensor of entity keys, in the types of feast.Plan.Read.
func keyValues(key cluster.FeatureField, t *oip.Tensor) ([]any, error) {
	rows := int64(1)
	if len(t.Shape) > 0 {
		rows = t.Shape[0]
	}
	if n, err := oip.Elements(t.Shape); err != nil || n != rows || rows < 1 || rows > feast.MaxEntities {
		return nil, oip.Errorf(http.StatusBadRequest, "input %q: expected the shape [rows] with 1 to %d rows, got %v",
			key.Name, feast.MaxEntities, t.Shape)
	}
	isInteger := func(datatype string) bool { return strings.Contains(datatype, "INT") }
	isFloat := func(datatype string) bool { return strings.HasPrefix(datatype, "FP") }
	got := string(t.Datatype)
	sameKind := isInteger(got) && isInteger(key.Datatype) || isFloat(got) && isFloat(key.Datatype)
	if got != key.Datatype && !sameKind {
		return nil, oip.Errorf(http.StatusBadRequest, "input %q: expected %s, got %s", key.Name, key.Datatype, got)
	}
	if err := t.Check(); err != nil {
		return nil, err
	}

	values := make([]any, rows)
	texts, _ := t.ByteStrings() // nil for other types
	for i := range values {
		switch {
		case key.Type == feast.Bytes.String():
			values[i] = slices.Clone(texts[i])
		case t.Datatype == oip.BYTES:
			values[i] = string(texts[i])
		case t.Datatype == oip.BOOL:
			values[i] = t.Data[i] == 1
		default:
			values[i] = json.Number(t.ElementText(i))
		}
	}
	return values, nil
}

// QueryKeys returns the entity keys of an image request, which are in its query string.
func QueryKeys(f *routing.Features, rawQuery string) (keys []oip.Tensor, err error) {
	query, _ := url.ParseQuery(rawQuery) // vision.NewRequest reports errors
	for _, key := range f.Keys {
		texts := query[key.Name]
		t := oip.Tensor{Name: key.Name, Datatype: oip.Datatype(key.Datatype), Shape: []int64{1}}
		if len(texts) == 1 {
			t.Data, err = appendText(nil, t.Datatype, texts[0])
		}
		if len(texts) != 1 || err != nil {
			return nil, oip.Errorf(http.StatusBadRequest, "the model's features need the query parameter %q once, as %s",
				key.Name, key.Type)
		}
		keys = append(keys, t)
	}
	return keys, nil
}

// column returns the values of a feature. It fails if the feature has changed since the job was submitted.
func (v *Values) column(want cluster.FeatureField) ([]feast.Value, error) {
	alias, name, _ := strings.Cut(want.Name, ":")
	for i := range v.plan.Features {
		f := &v.plan.Features[i]
		isSame := f.Name == name && f.Alias == alias && f.View == want.View
		if isSame && f.Type.String() == want.Type {
			return v.result.Column(i), nil
		}
	}
	return nil, oip.Errorf(http.StatusInternalServerError, "feature service %q no longer has the model's feature %q "+
		"of type %s: restore it, or run the model's job again", v.job.Service, want.Name, want.Type)
}

// Fill returns a copy of r with the features of f instead of the entity keys.
func (v *Values) Fill(f *routing.Features, r *oip.Request, reserve func(int64) error) (*oip.Request, error) {
	if err := checkRequestInputs(f, r); err != nil {
		return nil, err
	}
	filled := *r
	filled.Inputs = slices.DeleteFunc(slices.Clone(r.Inputs), func(t oip.Tensor) bool {
		return slices.Contains(f.KeysOnly, t.Name)
	})
	for _, in := range f.Filled {
		t, err := v.tensor(f, in, reserve)
		if err != nil {
			return nil, err
		}
		filled.Inputs = append(filled.Inputs, t)
	}
	return &filled, nil
}

// tensor builds one input. Its shape is [rows] or [rows, columns], like the model's.
func (v *Values) tensor(
	f *routing.Features, in cluster.FilledInput, reserve func(int64) error,
) (oip.Tensor, error) {
	t := oip.Tensor{Name: in.Name, Datatype: oip.Datatype(in.Datatype), Shape: []int64{int64(v.result.Rows)}}
	columns := make([][]feast.Value, len(in.Features))
	for i, feature := range in.Features {
		var err error
		if columns[i], err = v.column(feature); err != nil {
			return t, err
		}
	}
	length := 1 // of each value; negative while that of a list is unknown
	if in.Features[0].List {
		length = int(in.Shape[1])
	}

	for row := range v.result.Rows {
		reserved := cap(t.Data)
		for i, feature := range in.Features {
			n := length
			if value := columns[i][row]; !value.Missing() {
				t.Data, n = appendValue(t.Data, t.Datatype, value)
			} else if text, ok := f.Substitute[feature.Name]; ok {
				element, _ := appendText(nil, t.Datatype, text) // Bind has checked the text
				t.Data = append(t.Data, slices.Repeat(element, length)...)
			} else {
				return t, oip.Errorf(http.StatusUnprocessableEntity, "feature %q is missing for %s: %s; "+
					"to serve such requests, set on_missing or defaults in the job's features block",
					feature.Name, v.describeRow(f, row), whyMissing(value))
			}
			if length >= 0 && n != length {
				return t, oip.Errorf(http.StatusUnprocessableEntity, "feature %q has %d elements for %s, but input %q takes %d",
					feature.Name, n, v.describeRow(f, row), in.Name, length)
			}
			length = n
		}
		if err := reserve(int64(cap(t.Data) - reserved)); err != nil {
			return t, err
		}
	}
	if len(in.Shape) == 2 {
		t.Shape = append(t.Shape, int64(length*len(in.Features)))
	}
	return t, nil
}

func (v *Values) describeRow(f *routing.Features, row int) string {
	text := "row " + strconv.Itoa(row)
	for _, key := range f.Keys {
		text += fmt.Sprintf(", %s %q", key.Name, errtext.Clip(fmt.Sprintf("%v", v.entities[key.Name][row])))
	}
	return text
}

func whyMissing(value feast.Value) string {
	switch value.Status {
	case feast.NotFound:
		return "the store has no value for this entity (NOT_FOUND)"
	case feast.OutsideMaxAge:
		return "its value is older than the view's ttl (OUTSIDE_MAX_AGE)"
	}
	return "its value is null"
}

// appendValue appends the elements of a feature's value to the data of a tensor, and returns their number.
func appendValue(data []byte, datatype oip.Datatype, value feast.Value) (_ []byte, elements int) {
	switch datatype {
	case oip.BYTES:
		texts := value.AppendStrings(nil)
		return append(data, oip.FromStrings("", nil, texts...).Data...), len(texts)
	case oip.FP32, oip.FP64:
		numbers := value.AppendFloats(nil)
		for _, x := range numbers {
			data = appendFloat(data, datatype, x)
		}
		return data, len(numbers)
	}
	numbers := value.AppendInts(nil)
	for _, n := range numbers {
		data = appendInt(data, datatype, n)
	}
	return data, len(numbers)
}

// appendText parses text as one element of a tensor, and appends it to the tensor's data.
func appendText(data []byte, datatype oip.Datatype, text string) ([]byte, error) {
	switch datatype {
	case oip.BYTES:
		return append(data, oip.FromStrings("", nil, text).Data...), nil
	case oip.FP32, oip.FP64:
		x, err := strconv.ParseFloat(text, 8*datatype.Size())
		return appendFloat(data, datatype, x), err
	case oip.BOOL:
		on, err := strconv.ParseBool(text)
		if on {
			return append(data, 1), err
		}
		return append(data, 0), err
	}
	n, err := strconv.ParseInt(text, 10, 8*datatype.Size())
	return appendInt(data, datatype, n), err
}

func appendFloat(data []byte, datatype oip.Datatype, x float64) []byte {
	if datatype == oip.FP32 {
		return binary.LittleEndian.AppendUint32(data, math.Float32bits(float32(x)))
	}
	return binary.LittleEndian.AppendUint64(data, math.Float64bits(x))
}

func appendInt(data []byte, datatype oip.Datatype, n int64) []byte {
	return binary.LittleEndian.AppendUint64(data, uint64(n))[:len(data)+datatype.Size()]
}

// Record encodes the values that filled the inputs of f, for a recorded request. A missing value is null, whatever the
// model got instead. Features have Feast's full names.
func (v *Values) Record(f *routing.Features) json.RawMessage {
	values := map[string]json.RawMessage{}
	for _, in := range f.Filled {
		for _, feature := range in.Features {
			column, _ := v.column(feature) // it has filled the input
			list := []byte{'['}
			for _, value := range column {
				list = append(value.AppendJSON(list), ',')
			}
			list[len(list)-1] = ']'
			values[strings.Replace(feature.Name, ":", "__", 1)] = list
		}
	}
	text, _ := json.Marshal(map[string]any{ // fails only for request data that is NaN, which Feast has rejected
		"project": f.Project, "service": f.Service, "time": v.result.At, "entities": v.entities, "values": values,
	})
	return text
}

// ConfigWithKeys returns a model's configuration with the inputs that callers send.
func ConfigWithKeys(f *routing.Features, text json.RawMessage) (json.RawMessage, error) {
	var config map[string]json.RawMessage
	var own struct {
		MaxBatchSize int              `json:"max_batch_size"`
		Input        []map[string]any `json:"input"`
	}
	if json.Unmarshal(text, &config) != nil || json.Unmarshal(text, &own) != nil || config == nil || f.Err != nil {
		return text, nil //nolint:nilerr // the client gets what the replica sent
	}
	var inputs []map[string]any
	for _, t := range f.Request {
		i := slices.IndexFunc(own.Input, func(in map[string]any) bool { return in["name"] == t.Name })
		if i >= 0 && !slices.Contains(f.KeysOnly, t.Name) {
			inputs = append(inputs, own.Input[i])
			continue
		}
		dims := t.Shape
		if own.MaxBatchSize > 0 {
			dims = []int64{1} // without the batch dimension
		}
		datatype := "TYPE_" + strings.Replace(t.Datatype, string(oip.BYTES), "STRING", 1)
		inputs = append(inputs, map[string]any{"name": t.Name, "data_type": datatype, "dims": dims})
	}
	config["input"], _ = json.Marshal(inputs) // cannot fail
	return json.Marshal(config)
}
