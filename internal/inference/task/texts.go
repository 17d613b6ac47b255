package task

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/text"
	"github.com/rxvision/rxvision/internal/inference/tokenizer"
)

// A TextTask takes a JSON object with texts, at the route that has its name.
type TextTask interface {
	Task
	About() About
	// Ask returns a request for JSON encoding. The command line and the console use it.
	Ask(q Question) any
	// Show returns the response to that request as a table.
	Show(q Question, response []byte) (heading []string, rows [][]string, err error)
}

// Texts lists the tasks that take texts.
var Texts = ofKind[TextTask]()

// About describes a TextTask.
type About struct {
	Title    string // such as "Text embeddings"
	Verb     string // completes "the model does not"
	Property string // of the models that it has recognized; the value summarizes the settings
	HasQuery bool   // it needs Question.Query
}

// A Question holds the parts of a request that a person gives.
type Question struct {
	Model, Query string
	Texts        []string
	Top          int // results to show; 0 selects the default
}

// OfTexts returns the text tasks of a model with the given properties.
func OfTexts(properties map[string]string) []TextTask {
	return slices.DeleteFunc(slices.Clone(Texts), func(t TextTask) bool { return properties[t.About().Property] == "" })
}

// MaxTexts is the number of texts that a request may hold, as at OpenAI.
const MaxTexts = 2048

// ParseFactor is an upper bound of the memory that Prepare takes to parse a body, as a multiple of the body's size.
const ParseFactor = 4

// textHandler holds what the handlers of all text tasks share.
type textHandler struct {
	*text.Model
	head text.Head
}

// textOutput returns a handler for the first of the named outputs that exists. It holds one vector per token, or else
// one per text.
func (m *Model) textOutput(perToken bool, names ...string) (h textHandler, err error) {
	unsuited := fmt.Errorf("%w: it needs the input %s, the output %s, and %s in its folder",
		ErrUnsuited, text.IDsInput, names[0], text.TokenizerFile)
	out := findOutput(m.Metadata.Outputs, names...)
	if out == nil || m.Read == nil || findOutput(m.Metadata.Inputs, text.IDsInput) == nil {
		return h, unsuited
	}
	if !perToken && len(out.Shape) > 2 {
		return h, ErrUnsuited
	}

	if m.text == nil && m.textErr == nil {
		var others []oip.Tensor
		if m.Photo != nil && m.Photo.Output == PhotoEmbeds {
			others = m.Photo.Blank()
		}
		m.text, m.textErr = text.Load(m.Read, m.Metadata.Inputs, others)
	}
	if errors.Is(m.textErr, fs.ErrNotExist) {
		return h, unsuited
	}
	if m.textErr != nil {
		return h, m.textErr
	}
	h.Model = m.text
	h.head, err = m.text.AddHead(m.Probe, out.Name, perToken)
	return h, err
}

// sharedSpaceBatches limits the batches of a model that needs a blank photo in each. Few large ones are the fastest.
var sharedSpaceBatches = text.Limits{Tokens: 2048, Rows: 32, AnyPadding: true}

// sharedSpace returns a handler for the vectors that CLIP or SigLIP compares with those of photos.
func (m *Model) sharedSpace() (h textHandler, err error) {
	if m.shared != nil {
		return *m.shared, nil
	}
	var family text.Family
	if m.Read != nil {
		family = text.FamilyOf(m.Read)
	}
	names := []string{textEmbeds}
	switch {
	case family == text.SigLIP && m.Photo == nil: // unlike CLIP, it has no projection after that output
		names = append(names, "pooler_output")
	case family == "":
		return h, fmt.Errorf("%w: the model_type in config.json is neither clip nor siglip", ErrUnsuited)
	}
	if h, err = m.textOutput(false, names...); err == nil {
		m.shared = &h
	}
	return h, err
}

// textScores returns a handler for the logits of a model that classifies sequences.
func (m *Model) textScores() (textHandler, error) {
	h, err := m.textOutput(false, "logits")
	if err != nil {
		return h, err
	}
	c := HubModel{Architectures: h.Config.Architectures}
	if len(c.Architectures) > 0 && !c.HasSuffix("ForSequenceClassification") {
		return h, fmt.Errorf("%w: its architecture is %.80s", ErrUnsuited, c.Architectures[0])
	}
	return h, nil
}

// describe sets the task's property.
func (m *Model) describe(t TextTask, summary any) {
	m.Metadata.Properties[t.About().Property] = fmt.Sprintf("%v, at most %d tokens", summary, m.text.MaxTokens)
}

// textPlan describes the work for the texts of one request.
type textPlan struct {
	field     string // of the request, for errors
	count     int
	maxTokens int // per text
	width     int // values per result
	encode    func(i int) (tokenizer.Sequence, error)
	reduce    func(values []float64) []float64 // from the model's output for a text to its result
	respond   func(results [][]float32, u usage) any
}

// usage counts the tokens that the model has read.
type usage struct {
	PromptTokens int `json:"prompt_tokens"`
	TotalTokens  int `json:"total_tokens"`
}

// work tokenizes the texts, and divides them into runs.
func (h *textHandler) work(ctx context.Context, in *Input, p textPlan) (*Work, error) {
	const perText, perValue, perToken = 512, 32, 4 // upper bounds, in bytes
	if p.count == 0 {
		return nil, invalid("%s: expected at least one text", p.field)
	}
	if err := in.Reserve(p.count * (perText + perValue*p.width + perToken*p.maxTokens)); err != nil {
		return nil, err
	}

	texts := make([]tokenizer.Sequence, p.count)
	tokens := 0
	for i := range texts {
		if ctx.Err() != nil {
			return nil, context.Cause(ctx)
		}
		var err error
		if texts[i], err = p.encode(i); err != nil {
			return nil, invalid("%s %d: %v", p.field, i, err)
		}
		if len(texts[i].IDs) == 0 {
			return nil, invalid("%s %d: the text has no tokens", p.field, i)
		}
		tokens += len(texts[i].IDs)
	}

	results := make([][]float32, p.count)
	keep := func(place int, values []float64) error {
		var finite bool
		if results[place], finite = float32s(p.reduce(values)); !finite {
			return unprocessable("%s %d: the model's result is not finite", p.field, place)
		}
		return nil
	}
	limits := in.Batches
	if h.NeedsPhoto() {
		limits = sharedSpaceBatches
	}
	w := &Work{Runs: h.runs(texts, limits, keep), Rows: p.count}
	w.Answer = func() Answer {
		var body bytes.Buffer
		e := json.NewEncoder(&body)
		e.SetEscapeHTML(false)
		_ = e.Encode(p.respond(results, usage{tokens, tokens})) // cannot fail: all numbers are finite
		return Answer{JSON: bytes.TrimSpace(body.Bytes())}
	}
	return w, nil
}

// runs divides texts into runs, which pass the place and the values of each text to keep.
func (h *textHandler) runs(texts []tokenizer.Sequence, l text.Limits, keep func(int, []float64) error) (runs []Run) {
	for _, b := range h.Plan(texts, l) {
		runs = append(runs, Run{
			Inputs: func() []oip.Tensor { return h.Inputs(b) }, Outputs: []string{h.head.Output},
			Interpret: func(outputs []oip.Tensor) error { return h.head.Each(outputs[0], b, keep) },
			Tokens:    len(b.Texts) * b.Length, MaxRows: b.MaxRows,
		})
	}
	return runs
}

func unprocessable(format string, args ...any) error {
	return oip.Errorf(http.StatusUnprocessableEntity, format, args...)
}

func invalid(format string, args ...any) error {
	return oip.Errorf(http.StatusBadRequest, format, args...)
}

// parse decodes a request. Errors are logged, so they must not quote a text.
func parse(body []byte, into any) error {
	if err := json.Unmarshal(body, into); err != nil {
		return invalid("invalid request: %.200s", err.Error())
	}
	return nil
}

// list is a JSON array of up to MaxTexts values, or a single text. Decoding takes no memory for further values.
type list[T any] []T

func (l *list[T]) UnmarshalJSON(data []byte) error {
	isList := data[0] == '[' && bytes.ContainsAny(bytes.TrimSpace(data[1:])[:1], `"[]{`) // not a list of token IDs
	if !isList {
		*l = make(list[T], 1)
		return decodeText(data, &(*l)[0])
	}
	elements := new([MaxTexts + 1]element[T])
	if err := json.Unmarshal(data, elements); err != nil {
		return err
	}
	if elements[MaxTexts].value != nil {
		return fmt.Errorf("a list has more than %d texts", MaxTexts)
	}
	*l = nil
	for i := 0; elements[i].value != nil; i++ {
		*l = append(*l, *elements[i].value)
	}
	return nil
}

// element is a value of a list. It is nil beyond the list's end.
type element[T any] struct{ value *T }

func (e *element[T]) UnmarshalJSON(data []byte) error {
	e.value = new(T)
	return decodeText(data, e.value)
}

func decodeText(data []byte, value any) error {
	const maxEscaped = 6*tokenizer.MaxText + 1<<10
	switch {
	case string(data) == "null":
		return errors.New("expected a text, got null")
	case len(data) > maxEscaped:
		return fmt.Errorf("a text has more than %d bytes: split it", tokenizer.MaxText)
	}
	return json.Unmarshal(data, value)
}

// given records whether a request sets a field that is not supported.
type given bool

func (g *given) UnmarshalJSON(data []byte) error {
	*g = string(data) != "null"
	return nil
}

// refuse returns an error that names a field that is given.
func refuse(fields map[string]given) error {
	for name, isGiven := range fields {
		if isGiven {
			return invalid("%s is not supported: omit it", name)
		}
	}
	return nil
}

// quoted returns the start of a text for a table.
func quoted(s string) string { return fmt.Sprintf("%.40q", s) }
