package offline

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"net/url"
	"os"
	"path"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

// A listEntry names a photo, or rows of a table. An evaluation lists the inputs that have labels, by ascending Key.
type listEntry struct {
	Key      string // replaces the file's name in the rows; it must change with the content
	Path     string
	Rows     []int                        // of a table, ascending
	Features map[string][]json.RawMessage // for a photo: the values of each further input
}

// chosen is like inputs, but follows Config.List if that is set.
func (s *source) chosen(ctx context.Context, withContent bool) iter.Seq2[*input, error] {
	if s.model.List == "" {
		return s.inputs(ctx, withContent)
	}
	return s.model.listed(ctx, withContent)
}

// listed yields the inputs of Config.List, and ends after an error.
func (m *model) listed(ctx context.Context, withContent bool) iter.Seq2[*input, error] {
	return func(yield func(*input, error) bool) {
		errStopped := errors.New("stopped")
		err := m.readList(ctx, withContent, func(in *input) error {
			if !yield(in, nil) {
				return errStopped
			}
			return context.Cause(ctx)
		})
		if err != nil && !errors.Is(err, errStopped) {
			yield(nil, err)
		}
	}
}

func (m *model) readList(ctx context.Context, withContent bool, emit func(*input) error) error {
	f, err := os.Open(m.List)
	if err != nil {
		return err
	}
	defer f.Close()

	for d, last := json.NewDecoder(f), ""; ; {
		var e listEntry
		switch err = d.Decode(&e); {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return fmt.Errorf("read the list of inputs: %w", err)
		case e.Key <= last:
			return fmt.Errorf("the list has %q after %q: sort it", e.Key, last)
		case e.Rows != nil:
			err = m.listedRows(ctx, &e, withContent, emit)
		default:
			err = m.listedPhoto(&e, emit)
		}
		if err != nil {
			return err
		}
		last = e.Key
	}
}

func (m *model) listedRows(ctx context.Context, e *listEntry, withContent bool, emit func(*input) error) error {
	table, err := openSource(ctx, path.Dir(e.Path)+"/", m, nil)
	if err != nil {
		return err
	}
	defer table.close()

	number := -1
	return table.rows(ctx, file{name: path.Base(e.Path)}, partitionOf(e.Path), withContent, func(in *input) error {
		number++
		if _, isListed := slices.BinarySearch(e.Rows, number); !isListed {
			return nil
		}
		in.key = fmt.Sprintf("%s#%010d", e.Key, number)
		return emit(in)
	})
}

func (m *model) listedPhoto(e *listEntry, emit func(*input) error) error {
	info, err := os.Stat(e.Path)
	if err != nil {
		return err
	}
	return emit(&input{key: e.Key, size: info.Size(), load: func(context.Context) ([]byte, error) {
		if info.Size() > maxInput {
			return nil, badInput{fmt.Errorf("the file has %d bytes, but the limit is %d", info.Size(), maxInput)}
		}
		photo, err := os.ReadFile(e.Path)
		if err != nil || e.Features == nil {
			return photo, err
		}
		return m.withFeatures(photo, e.Features)
	}})
}

type object = map[string]any

func (m *model) inferPath() string { return "/v2/models/" + m.Model + "/infer" }

// inferBody returns a request of the Open Inference Protocol: one line of JSON, and then the photo.
func inferBody(photo []byte, further []object, parameters object, outputs ...object) []byte {
	size := binary.LittleEndian.AppendUint32(nil, uint32(len(photo)))
	image := object{
		"name": vision.ImageInput, "datatype": "BYTES", "shape": []int{1},
		"parameters": object{"binary_data_size": len(size) + len(photo)},
	}
	request := object{"inputs": append([]object{image}, further...), "outputs": outputs, "parameters": parameters}
	header, _ := json.Marshal(request) // cannot fail: the values were parsed
	return slices.Concat(header, []byte("\n"), size, photo)
}

// withFeatures returns the request that a gateway would send for a photo with these features.
func (m *model) withFeatures(photo []byte, features map[string][]json.RawMessage) ([]byte, error) {
	isNull := func(value json.RawMessage) bool { return string(value) == "null" }
	var further []object
	for _, in := range m.meta.Inputs {
		values, ok := features[in.Name]
		if !ok {
			continue
		}
		if slices.ContainsFunc(values, isNull) { // which a gateway refuses by default
			return nil, badInput{fmt.Errorf("a feature of the input %q is missing", in.Name)}
		}
		shape := []int{1, len(values)}[:min(2, len(in.Shape))]
		further = append(further, object{"name": in.Name, "datatype": in.Datatype, "shape": shape, "data": values})
	}

	parameters := object{"task": task.Classify}
	query, _ := url.ParseQuery(m.Options) // the spec is checked
	for name := range query {
		parameters[name] = query.Get(name)
	}
	return inferBody(photo, further, parameters, object{"name": "label"}, object{"name": "probability"}), nil
}

// takeFeatures classifies photos whose list has their features.
func (m *model) takeFeatures() {
	m.task = task.Classify
	m.path = m.inferPath()
	m.body = func(requests [][]byte) []byte { return requests[0] }
	m.rows = func(text []byte) ([]*Row, error) {
		var labels struct{ Data []string }
		var probabilities struct{ Data []float64 }
		answer := struct{ Outputs [2]any }{[2]any{&labels, &probabilities}}
		err := json.Unmarshal(text, &answer)

		row := new(Row)
		for i := range min(len(labels.Data), len(probabilities.Data)) {
			row.Classes = append(row.Classes, class{Label: labels.Data[i], Probability: probabilities.Data[i]})
		}
		return []*Row{row}, err
	}
}
