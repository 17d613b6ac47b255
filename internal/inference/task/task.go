// Package task holds what a model can do with a photo or with texts. Each task is one file and one entry of All. It
// recognizes the models that it suits, prepares their inputs and interprets their outputs. It never runs a model for a
// request: the worker does, in the same way for every task. ARCHITECTURE.md explains how to add a task.
package task

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/text"
)

// All lists the tasks. Each is a PhotoTask or a TextTask. Where several would fit, the first wins.
var All = []Task{
	classify{},
	detect{},
	segment{},
	pose{},
	obb{},
	semantic{},
	depth{},
	zeroShot{},
	embed{},
	embedText{},
	rerank{},
	classifyText{},
}

// A Task is one thing that a model can do.
type Task interface {
	// Name is the last element of a photo task's path, or the name of a text task's route.
	Name() string
	// Recognize returns the task's settings for a model, or why there are none. The error matches ErrUnsuited if the
	// model was not made for the task.
	Recognize(m *Model) (Handler, error)
}

// A Handler holds the settings of a task for one model. It is safe for concurrent use.
type Handler interface {
	// Prepare checks a request and returns the work for it.
	Prepare(ctx context.Context, in *Input) (*Work, error)
}

// Input is a request.
type Input struct {
	Photo Photo // for a PhotoTask

	Body    []byte // for a TextTask, like the fields below: a JSON object, for whose parsing memory is reserved
	Batches text.Limits
	Reserve func(bytes int) error // must be called before taking more memory
}

// Work is a request that is ready for the model.
type Work struct {
	Runs []Run // in any order, and possibly at the same time
	Rows int   // photos or texts
	// Answer may be called once all runs are interpreted.
	Answer func() Answer
	// Close, if not nil, must be called once no run is left or will be started.
	Close func()
}

// A Run is one execution of the model, or a part of one that other requests share.
type Run struct {
	Inputs  func() []oip.Tensor
	Outputs []string
	// Interpret takes the outputs in order, and must not keep their data.
	Interpret func(outputs []oip.Tensor) error

	Tokens  int // with padding; 0 for a photo
	MaxRows int // texts of this length in a full batch; 0 for a photo
}

// Answer holds the result of a PhotoTask, or the response of a TextTask.
type Answer struct {
	Photo Result
	JSON  []byte
}

// Model describes a model to the tasks.
type Model struct {
	Metadata oip.ModelMetadata // text tasks add their properties
	Photo    *PhotoSettings    // nil if the model takes no photos; its task completes them

	// Only a worker sets these three. Read is nil if the model cannot take texts.
	LastOperator func(output string) string // the ONNX operator that computes an output
	Read         text.Reader
	Probe        text.Probe

	text     *text.Model
	textErr  error
	shared   *textHandler // see sharedSpace
	warnings []string
}

// ErrUnsuited means that a model was not made for a task.
var ErrUnsuited = errors.New("it was not made for that")

// A Set holds the tasks of one model. The zero value has none.
type Set struct {
	Text     *text.Model // nil unless the model takes texts
	Warnings []string    // for the person who pushes the model

	handlers map[string]Handler
	refusals map[string]error
}

// Recognize offers a model to every task.
func Recognize(m *Model) Set {
	s := Set{handlers: map[string]Handler{}, refusals: map[string]error{}}
	for _, t := range Texts {
		delete(m.Metadata.Properties, t.About().Property)
	}
	for _, t := range All {
		h, err := t.Recognize(m)
		if err != nil {
			s.refusals[t.Name()] = err
			continue
		}
		s.handlers[t.Name()] = h
		if _, isText := t.(TextTask); isText {
			s.Text = m.text
		}
	}

	for _, t := range All {
		err := s.refusals[t.Name()]
		if err == nil || errors.Is(err, ErrUnsuited) {
			continue
		}
		verb := "answer the task " + t.Name()
		if forTexts, ok := t.(TextTask); ok {
			verb = forTexts.About().Verb
		}
		reason := strings.ReplaceAll(err.Error(), "\n", "; ")
		s.Warnings = append(s.Warnings, "the model takes tensors, but does not "+verb+": "+reason)
	}
	s.Warnings = append(s.Warnings, m.warnings...)
	return s
}

// Handler returns the handler of the named task, or why the model has none.
func (s *Set) Handler(name string) (Handler, error) {
	if h := s.handlers[name]; h != nil {
		return h, nil
	}
	if err := s.refusals[name]; err != nil {
		return nil, err
	}
	return nil, ErrUnsuited
}

// ofKind returns the tasks that implement T.
func ofKind[T Task]() (tasks []T) {
	for _, t := range All {
		if one, ok := t.(T); ok {
			tasks = append(tasks, one)
		}
	}
	return tasks
}

// Named returns the task with the given name, or nil.
func Named[T Task](tasks []T, name string) (found T) {
	if i := slices.IndexFunc(tasks, func(t T) bool { return t.Name() == name }); i >= 0 {
		return tasks[i]
	}
	return found
}

// Names returns the names of tasks.
func Names[T Task](tasks []T) (names []string) {
	for _, t := range tasks {
		names = append(names, t.Name())
	}
	return names
}

// findOutput returns the first of the named outputs that exists, or nil.
func findOutput(outputs []oip.TensorMetadata, wanted ...string) *oip.TensorMetadata {
	for _, name := range wanted {
		if i := slices.IndexFunc(outputs, func(o oip.TensorMetadata) bool { return o.Name == name }); i >= 0 {
			return &outputs[i]
		}
	}
	return nil
}
