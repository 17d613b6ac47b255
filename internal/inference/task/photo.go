package task

import (
	"cmp"
	"fmt"
	"image"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// A PhotoTask takes one photo. Package vision reads the settings, and package photo makes the tensor.
type PhotoTask interface {
	Task
	// Traits describes the task for a model with the given settings.
	Traits(post *Postprocess) Traits

	// fromHub returns the settings for a model of transformers or timm, or nil if it was made for another task.
	fromHub(c *HubModel, labels int, outputs []oip.TensorMetadata) *Postprocess
	// suggested reports whether the names of the outputs point to this task. If they point to none, it is Classify.
	suggested(s *PhotoSettings, outputs []oip.TensorMetadata) bool
}

// Photos lists the tasks that take a photo.
var Photos = ofKind[PhotoTask]()

// unadvertised completes a PhotoTask that only a flag or the metadata of Ultralytics selects.
type unadvertised struct{}

func (unadvertised) fromHub(*HubModel, int, []oip.TensorMetadata) *Postprocess { return nil }
func (unadvertised) suggested(*PhotoSettings, []oip.TensorMetadata) bool       { return false }

// Traits holds the facts about a PhotoTask that code outside its file needs.
type Traits struct {
	Framing     Framing
	Unlabeled   bool     // results have no labels
	Undrawable  bool     // results cannot be shown in the photo
	AlsoAnswers []string // tasks whose results are a part of this one's, so that their paths work too
	Options     []string // the names of the Options that apply
}

// Framing is the way in which most models of a kind fit a photo into their input.
type Framing int

// The values of Framing.
const (
	Crop Framing = iota
	Letterbox
	Stretch
	AsIs // the model resizes the photo itself
)

// Limits of the labels of a model.
const (
	MaxLabels     = 100_000
	MaxLabelBytes = 512 // an answer repeats a label for each object
)

// Postprocess describes how to interpret the model's outputs. Empty fields are inferred from the outputs' names, and a
// model is refused if that leaves a doubt.
type Postprocess struct {
	Activation Activation `json:"activation,omitempty"` // default Softmax, or Auto with a preset
	Boxes      string     `json:"boxes,omitempty"`      // for the DETR family: the output with the boxes
	Detector   Layout     `json:"detector,omitempty"`   // for the tasks that find objects
	Output     string     `json:"output,omitempty"`     // holds the scores, the embedding or the map
	Task       string     `json:"task,omitempty"`
	Options               // the defaults for requests

	export *export // nil unless Ultralytics exported the model
}

// Fields returns pointers to the settings, by their names in JSON.
func (p *Postprocess) Fields() map[string]any {
	fields := p.Options.fields()
	delete(fields, optionLabels) // a model has its own
	fields["activation"] = (*string)(&p.Activation)
	fields["boxes"] = &p.Boxes
	fields["detector"] = (*string)(&p.Detector)
	fields["output"] = &p.Output
	fields["task"] = &p.Task
	return fields
}

// Traits returns the traits of the task, or the zero value if there is no such task.
func (p *Postprocess) Traits() Traits {
	if t := Named(Photos, p.Task); t != nil {
		return t.Traits(p)
	}
	return Traits{}
}

// PhotoSettings holds the settings that a PhotoTask works with.
type PhotoSettings struct {
	Postprocess
	Labels []string // if empty, classes are labeled by index
	Preset bool     // missing settings follow the habits of most models
	// Blank returns the model's inputs for a blank photo. Only a worker sets it.
	Blank func() []oip.Tensor
}

// Photo is a decoded photo with the options of its request.
type Photo struct {
	Inputs  []oip.Tensor    // of the model
	Rows    int64           // in those inputs, if blank photos fill a batch of a fixed size
	Size    image.Point     // of the upright photo
	Tensor  image.Point     // width and height of the model's input
	Resized image.Rectangle // where the entire photo lies in that input
	Options Options         // see PhotoSettings.Resolve
}

// Complete infers the missing settings from a model's outputs, and checks the others against them.
func (s *PhotoSettings) Complete(outputs []oip.TensorMetadata) error {
	if s.Task == "" {
		s.Task = s.inferTask(outputs)
	}
	t := Named(Photos, s.Task)
	if t == nil {
		return nil // the caller has reported the name
	}
	if err := s.export.check(s); err != nil {
		return err
	}
	if _, err := t.Recognize(&Model{Metadata: oip.ModelMetadata{Outputs: outputs}, Photo: s}); err != nil {
		return err
	}
	return s.checkOptions(t, &s.Options)
}

func (s *PhotoSettings) inferTask(outputs []oip.TensorMetadata) string {
	if chosen := findOutput(outputs, s.Output); chosen != nil && chosen.Name != "logits" {
		outputs = []oip.TensorMetadata{*chosen}
	}
	for _, t := range Photos {
		if t.suggested(s, outputs) {
			return t.Name()
		}
	}
	return Classify
}

// takesPhotosFor reports whether the model's settings name the task.
func (m *Model) takesPhotosFor(t Task) bool { return m.Photo != nil && m.Photo.Task == t.Name() }

// chooseOutput sets m.Photo.Output, unless it is set: to the first of the conventional names that exists, or else to
// the only output of floats with the given rank. It then calls check with the output's shape, which may be unknown in
// parts or empty, and sets the default activation.
func (m *Model) chooseOutput(rank int, conventional []string, check func(shape []int64) error) error {
	out, err := m.findResult(conventional, func(o oip.TensorMetadata) bool {
		return len(o.Shape) == rank && isFloat(o.Datatype) && o.Name != m.Photo.Boxes
	})
	if err != nil {
		return err
	}
	if !isFloat(out.Datatype) {
		return fmt.Errorf("output: expected floating-point numbers, got %s", out.Datatype)
	}
	if err := check(out.Shape); err != nil {
		return fmt.Errorf("output %q: %w", out.Name, err)
	}

	s := m.Photo
	if s.Preset {
		s.Activation = cmp.Or(s.Activation, Auto)
	}
	s.Activation = cmp.Or(s.Activation, Softmax)
	return nil
}

// findResult is the first step of chooseOutput, with any test for a suitable output.
func (m *Model) findResult(conventional []string, suits func(oip.TensorMetadata) bool) (*oip.TensorMetadata, error) {
	s := m.Photo
	outputs := m.Metadata.Outputs
	if s.Output != "" {
		conventional = []string{s.Output}
	}
	out := findOutput(outputs, conventional...)
	candidates := slices.DeleteFunc(slices.Clone(outputs), func(o oip.TensorMetadata) bool {
		onlyChoice := len(o.Shape) == 0 && len(outputs) == 1
		return !onlyChoice && !suits(o)
	})
	if out == nil && s.Output == "" && len(candidates) == 1 {
		out = &candidates[0]
	}
	if out == nil || (s.Boxes != "" && findOutput(outputs, s.Boxes) == nil) {
		return nil, fmt.Errorf("cannot tell which output holds the result of task %q: the model has %s; "+
			"set --task (%s) and --output", s.Task, describeOutputs(outputs), strings.Join(Names(Photos), ", "))
	}
	s.Output = out.Name
	return out, nil
}

func describeOutputs(outputs []oip.TensorMetadata) string {
	var all []string
	for _, o := range outputs {
		all = append(all, fmt.Sprintf("%q %v", o.Name, o.Shape))
	}
	return strings.Join(all, ", ")
}

func isFloat(d oip.Datatype) bool {
	return slices.Contains([]oip.Datatype{oip.FP32, oip.FP64, oip.FP16, oip.BF16}, d)
}

// isVector reports whether shape holds one vector per image. Pooling layers leave two more dimensions of size 1.
func isVector(shape []int64) bool {
	isOne := func(d int64) bool { return d == 1 || d < 0 }
	return len(shape) == 2 || (len(shape) == 4 && isOne(shape[2]) && isOne(shape[3]))
}

// photoWork returns a single run on a photo. interpret gets the photo's row of each named output, in order.
func photoWork(p *Photo, names []string, interpret func(outputs []oip.Tensor) (Result, error)) *Work {
	return wholeWork(p, names, func(outputs []oip.Tensor) (_ Result, err error) {
		rows := make([]oip.Tensor, len(outputs))
		for i, t := range outputs {
			if rows[i], err = p.row(t); err != nil {
				return Result{}, err
			}
		}
		return interpret(rows)
	})
}

// wholeWork is like photoWork, for outputs without a batch dimension.
func wholeWork(p *Photo, names []string, interpret func(outputs []oip.Tensor) (Result, error)) *Work {
	var answer Answer
	run := Run{Inputs: func() []oip.Tensor { return p.Inputs }, Outputs: names}
	run.Interpret = func(outputs []oip.Tensor) (err error) {
		if answer.Photo, err = interpret(outputs); err != nil {
			return fmt.Errorf("output %q: %w", names[0], err)
		}
		return nil
	}
	return &Work{Runs: []Run{run}, Rows: 1, Answer: func() Answer { return answer }}
}

// row returns the part of an output that belongs to the photo.
func (p *Photo) row(t oip.Tensor) (oip.Tensor, error) {
	rows := max(1, p.Rows)
	if len(t.Shape) < 2 || t.Shape[0] != rows {
		return t, fmt.Errorf("expected one row for one image, got shape %v", t.Shape)
	}
	t.Data = t.Data[:int64(len(t.Data))/rows]
	t.Shape = append([]int64{1}, t.Shape[1:]...)
	return t, nil
}

// label returns the name of a class, or its index if it has no name.
func (s *PhotoSettings) label(class int) string {
	if class >= 0 && class < len(s.Labels) {
		return s.Labels[class]
	}
	return strconv.Itoa(class)
}

// checkClass returns an error if the model has returned a class for which it has no label.
func (s *PhotoSettings) checkClass(class int) error {
	if class < 0 || (len(s.Labels) > 0 && class >= len(s.Labels)) {
		return unprocessable("the model found class %d, but it has %d labels: give it one for each class with --labels",
			class, len(s.Labels))
	}
	return nil
}
