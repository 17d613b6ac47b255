package offline

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/inference/batch"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	textsTogether = 64
	busyPause     = 20 * time.Millisecond
	busyTime      = 10 * time.Minute // after which a request that the worker has no room for fails
	usualPartRows = 1024
	predictTask   = "predict" // of a model that takes columns
)

// partRows holds the rows of a part for tasks with large answers.
var partRows = map[string]int{"depth": 4, "segment": 128, "semantic": 64}

// floats lists the datatypes for which a missing value is NaN.
var floats = []oip.Datatype{oip.FP16, oip.BF16, oip.FP32, oip.FP64}

// A model turns inputs into requests, and answers into rows.
type model struct {
	*Config
	meta       oip.ModelMetadata
	task, path string
	extensions []string // of the files to read
	columns    []string // that the model reads; nil for photos in files
	embedded   bool     // the only column holds photos
	together   int      // inputs per request
	partRows   int

	request func(record) ([]byte, error)   // the JSON for a row
	body    func(contents [][]byte) []byte // of a request
	rows    func(answer []byte) ([]*Row, error)
}

// describe decides what the model takes. It refuses settings that do not apply to that. s may be nil.
func describe(ctx context.Context, c *Config, s *source) (*model, error) {
	m := &model{Config: c, together: 1, partRows: usualPartRows, extensions: []string{".parquet", ".jsonl", ".ndjson"}}
	if err := m.readMetadata(ctx); err != nil {
		return nil, err
	}
	if c.Columns != "" {
		m.columns = strings.Split(c.Columns, ",")
	}

	record, _ := vision.Parse(m.meta) // the worker has loaded it
	if s != nil && c.List == "" {
		if err := m.inspect(ctx, s, record != nil); err != nil {
			return nil, err
		}
	}

	isTable := m.columns != nil || batch.TableFormat(c.Input) != ""
	isInside := strings.HasPrefix(c.Output+"/", strings.TrimRight(c.Input, "/")+"/")
	texts := task.OfTexts(m.meta.Properties)
	switch refusal := m.meta.Properties[vision.KeyRefusal]; {
	case m.meta.Properties[vision.KeyFeatures] != "" && c.List != "":
		m.takeFeatures()
		return m, nil
	case m.meta.Properties[vision.KeyFeatures] != "":
		return nil, errors.New("the model takes features, which only a gateway reads: send its requests there")
	case m.embedded && !isInside, record != nil && !isTable:
		return m, m.takePhotos(record)
	case refusal != "" && !isTable:
		return nil, fmt.Errorf("the model takes no images: %s", refusal)
	case isInside:
		return nil, errors.New("the output is inside the input, so it would be read too: choose another")
	case c.Options != "":
		return nil, errors.New("options such as --threshold apply only to photos")
	case len(texts) > 0:
		return m, m.takeTexts(task.Names(texts))
	}
	return m, m.takeColumns()
}

func (m *model) readMetadata(ctx context.Context) error {
	text, err := m.call(ctx, http.MethodGet, "/v2/models/"+m.Model, nil)
	if err == nil {
		err = json.Unmarshal(text, &m.meta)
	}
	if err != nil {
		return fmt.Errorf("get the model's metadata: %w", err)
	}
	return nil
}

func (m *model) takePhotos(record *vision.Record) error {
	own := record.Postprocess.Task
	m.task = cmp.Or(m.Task, own)
	isEmbedding := m.task == "embed" && record.Postprocess.Output == task.PhotoEmbeds
	if m.task != own && !isEmbedding {
		return fmt.Errorf("--task %s: the model's task is %s", m.task, own)
	}
	if m.ID != "" && !m.embedded {
		return errors.New("--id applies only to tables")
	}
	query, _ := url.ParseQuery(m.Options) // the spec is checked
	options, err := task.ParseOptions(query)
	if err == nil {
		_, err = record.PhotoSettings().Resolve(m.task, options)
	}

	m.path = "/v1/models/" + m.Model + "/" + m.task + "?" + m.Options
	m.extensions = batch.ImageExtensions
	if m.embedded {
		m.extensions = []string{".parquet"}
		m.request = m.embeddedPhoto
	}
	m.partRows = cmp.Or(partRows[m.task], usualPartRows)
	m.body = func(contents [][]byte) []byte { return contents[0] }
	m.rows = func(answer []byte) ([]*Row, error) {
		row := new(Row)
		return []*Row{row}, json.Unmarshal(answer, row)
	}
	return err
}

func (m *model) embeddedPhoto(r record) ([]byte, error) {
	if photo := r[m.columns[0]]; len(photo) > 0 {
		return photo, nil
	}
	return nil, fmt.Errorf("column %q is null, or holds only a path: embed the photo's bytes", m.columns[0])
}

// textAnswer holds the answers of the routes for embeddings and for classes.
type textAnswer struct {
	Labels []string
	Data   []struct {
		Embedding []float32
		Probs     []float64
	}
}

func (m *model) takeTexts(tasks []string) error {
	tasks = slices.DeleteFunc(tasks, func(name string) bool { return name == route.Rerank })
	if len(tasks) == 0 {
		return errors.New("a reranker needs a query for its documents: send its requests to a gateway")
	}
	m.task = cmp.Or(m.Task, tasks[0])
	if m.columns == nil {
		m.columns = []string{"text"}
	}
	if !slices.Contains(tasks, m.task) || len(m.columns) != 1 {
		return fmt.Errorf("the model takes one column of texts, for the task %s", strings.Join(tasks, " or "))
	}

	m.path = route.Named(m.task).Pattern
	m.together = textsTogether
	m.request = func(r record) ([]byte, error) {
		if text := r[m.columns[0]]; bytes.HasPrefix(text, []byte(`"`)) {
			return text, nil
		}
		return nil, fmt.Errorf("column %q is missing, or holds no text", m.columns[0])
	}
	m.body = func(texts [][]byte) []byte {
		return fmt.Appendf(nil, `{"model":%q,"input":[%s]}`, m.Model, bytes.Join(texts, []byte(",")))
	}
	m.rows = func(text []byte) (rows []*Row, _ error) {
		var answer textAnswer
		err := json.Unmarshal(text, &answer)
		for _, d := range answer.Data {
			row := &Row{Embedding: d.Embedding}
			for i, probability := range d.Probs[:min(len(d.Probs), len(answer.Labels))] {
				row.Classes = append(row.Classes, class{Label: answer.Labels[i], Probability: probability, Index: int64(i)})
			}
			slices.SortStableFunc(row.Classes, func(a, b class) int { return cmp.Compare(b.Probability, a.Probability) })
			rows = append(rows, row)
		}
		return rows, err
	}
	return nil
}

// takeColumns sends each row by itself. The worker knows whether rows may share a run.
func (m *model) takeColumns() error {
	inputs := m.meta.Inputs
	joined := m.columns != nil
	if m.Task != "" || (joined && len(inputs) != 1) {
		return errors.New("the model takes a column for each of its inputs, with that name: omit --task and --columns")
	}
	if !joined {
		for _, in := range inputs {
			m.columns = append(m.columns, in.Name)
		}
	}

	m.task = predictTask
	m.path = "/v1/models/" + m.Model + oip.PredictSuffix
	m.request = func(r record) ([]byte, error) {
		var values []json.RawMessage
		for i, name := range m.columns {
			value := r[name]
			datatype := inputs[min(i, len(inputs)-1)].Datatype
			if slices.Contains(floats, datatype) {
				value = replaceWord(value, "null", "NaN")
			}
			if datatype != oip.BOOL && datatype != oip.BYTES { // as in NumPy, for the columns of pandas.get_dummies
				value = replaceWord(replaceWord(value, "true", "1"), "false", "0")
			}
			if value == nil || string(value) == "null" {
				return nil, fmt.Errorf("column %q is missing or null", name)
			}
			values = append(values, value)
		}
		if len(values) > len(inputs) {
			values = []json.RawMessage{encodeList(values)}
		}
		instance := record{}
		for i, in := range inputs {
			instance[in.Name] = values[i]
			if len(in.Shape) == 2 && values[i][0] != '[' { // as converters from scikit-learn declare a column
				instance[in.Name] = fmt.Appendf(nil, "[%s]", values[i])
			}
		}

		var fields [][]byte
		for _, name := range slices.Sorted(maps.Keys(instance)) {
			fields = append(fields, fmt.Appendf(nil, "%s:%s", encodeValue(name), compact(instance[name])))
		}
		return fmt.Appendf(nil, "{%s}", bytes.Join(fields, []byte(","))), nil
	}
	m.body = func(instances [][]byte) []byte { return fmt.Appendf(nil, `{"instances":[%s]}`, instances[0]) }
	m.rows = func(text []byte) (rows []*Row, _ error) {
		var answer struct{ Predictions []*jsonText }
		err := json.Unmarshal(replaceWord(text, "NaN", "null"), &answer)
		for _, prediction := range answer.Predictions {
			rows = append(rows, &Row{Prediction: prediction})
		}
		return rows, err
	}
	return nil
}

// neededColumns returns the columns that a table must have.
func (m *model) neededColumns() []string {
	if m.ID == "" {
		return m.columns
	}
	return append(slices.Clone(m.columns), m.ID)
}

// predict returns a row for each input, with its result or its error. An error that it returns is no input's fault.
func (m *model) predict(ctx context.Context, inputs []*input) ([]*Row, error) {
	rows, err := m.predictTogether(ctx, inputs)
	switch {
	case err == nil:
	case !errors.As(err, new(badInput)):
		return nil, err
	case len(inputs) == 1:
		rows = []*Row{{Error: new(strings.ToValidUTF8(err.Error(), "?"))}}
	default: // find the bad ones
		first, err1 := m.predict(ctx, inputs[:len(inputs)/2])
		second, err2 := m.predict(ctx, inputs[len(inputs)/2:])
		return append(first, second...), cmp.Or(err1, err2)
	}

	version, _ := strconv.ParseInt(m.Version, 10, 64) // the agent passes a number
	for _, row := range rows {
		row.Model, row.Version = m.Model, version
		if len(row.Classes) > 0 {
			best := row.Classes[0]
			row.Label, row.Probability, row.Index = &best.Label, &best.Probability, &best.Index
		}
	}
	return rows, nil
}

func (m *model) predictTogether(ctx context.Context, inputs []*input) (rows []*Row, err error) {
	contents := make([][]byte, len(inputs))
	for i, in := range inputs {
		if contents[i], err = in.load(ctx); err != nil {
			return nil, err
		}
	}
	answer, err := m.call(ctx, http.MethodPost, m.path, m.body(contents))
	if oip.StatusOf(err) == http.StatusUnprocessableEntity { // as when a decoder was killed for another photo's memory
		answer, err = m.call(ctx, http.MethodPost, m.path, m.body(contents))
	}
	if status := oip.StatusOf(err); m.blamesInput(status) {
		return nil, badInput{err}
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrInterrupted, err)
	}
	if rows, err = m.rows(answer); err != nil || len(rows) != len(inputs) {
		return nil, badInput{fmt.Errorf("expected %d results in JSON, got %.100q", len(inputs), answer)}
	}
	return rows, nil
}

// blamesInput reports whether a response's status becomes the error of a row.
func (m *model) blamesInput(status int) bool {
	if status == http.StatusTooManyRequests || status == http.StatusGatewayTimeout {
		return m.List == "" // a score must not depend on the node's load
	}
	return status != 0 && status != http.StatusServiceUnavailable
}

// call sends a request to the worker, and repeats it while the worker has no room.
func (m *model) call(ctx context.Context, method, path string, body []byte) ([]byte, error) {
	for start := time.Now(); ; {
		request, err := http.NewRequestWithContext(ctx, method, m.Worker.BaseURL+path, bytes.NewReader(body))
		if err != nil {
			return nil, err
		}
		if path == m.inferPath() { // see inferBody
			request.Header.Set(oip.HeaderLength, strconv.Itoa(bytes.IndexByte(body, '\n')+1))
		}
		response, err := m.Worker.HTTP.Do(request)
		if err != nil {
			return nil, err
		}
		answer, err := io.ReadAll(response.Body)
		response.Body.Close()
		if err != nil || response.StatusCode == http.StatusOK {
			return answer, err
		}

		isBusy := response.StatusCode == http.StatusTooManyRequests && time.Since(start) < busyTime
		if !isBusy || !sleep.For(ctx, busyPause) {
			return nil, oip.Errorf(response.StatusCode, "%s", messageOf(answer))
		}
	}
}

// messageOf returns the message of an error in the form of the Open Inference Protocol or of OpenAI.
func messageOf(answer []byte) string {
	var plain struct{ Error string }
	var nested struct{ Error struct{ Message string } }
	_ = errors.Join(json.Unmarshal(answer, &plain), json.Unmarshal(answer, &nested)) // one of them fails
	return cmp.Or(plain.Error, nested.Error.Message, string(answer))
}
