package task

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"image"
	"math"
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

	// encode returns a result as the outputs in which it travels to a gateway.
	encode(r *Result) []oip.Tensor
	// decode reverses encode. It reports false for any other outputs.
	decode(outputs map[string]*oip.Tensor) (Result, bool)
}

// Photos lists the tasks that take a photo.
var Photos = ofKind[PhotoTask]()

// Traits holds the facts about a PhotoTask that code outside its file needs.
type Traits struct {
	Framing     Framing
	Unlabeled   bool     // results have no labels
	AlsoAnswers string   // a task whose result has the same form, so that its path works too
	Ultralytics []string // the values of the property "task" in an export of Ultralytics
}

// Framing is the way in which most models of a kind fit a photo into their input.
type Framing int

// The values of Framing.
const (
	Crop Framing = iota
	Letterbox
	Stretch
)

// MaxLabels limits the labels of a model.
const MaxLabels = 100_000

// Postprocess describes how to interpret the model's outputs. Empty fields are inferred from the outputs' names and
// shapes, and a model is refused if that leaves a doubt.
type Postprocess struct {
	Activation Activation `json:"activation,omitempty"` // default Softmax, or Auto with a preset
	Boxes      string     `json:"boxes,omitempty"`      // for the DETR family: the output with the boxes
	Output     string     `json:"output,omitempty"`     // holds the scores or the embedding
	Task       string     `json:"task,omitempty"`

	extras    bool // a YOLO box may be followed by other values, such as keypoints
	fractions bool // a YOLO box is a center and a size, as fractions of the input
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
}

// Photo is a decoded photo with the options of its request.
type Photo struct {
	Inputs  []oip.Tensor    // of the model
	Size    image.Point     // of the upright photo
	Tensor  image.Point     // width and height of the model's input
	Resized image.Rectangle // where the entire photo lies in that input
	Query   Query
}

// Query holds the options of a request with an image.
type Query struct {
	Task      string  // the task that the client expects; empty accepts any
	TopK      int     // maximum number of results; 0 means DefaultTopK classes or all detections
	Threshold float64 // results need a higher probability; 0 means the default of the model's library
}

// Class is one classification or detection result.
type Class struct {
	Label       string  `json:"label"`
	Probability float64 `json:"probability"`
	Index       int     `json:"index"`
	// Box is the location of a detection: left, top, right and bottom, in image pixels after applying the EXIF
	// orientation.
	Box []int `json:"box,omitempty"`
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
	_, err := t.Recognize(&Model{Metadata: oip.ModelMetadata{Outputs: outputs}, Photo: s})
	return err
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
// the only output of the given rank. It then calls check with the output's shape, which may be unknown in parts or
// empty, and sets the default activation.
func (m *Model) chooseOutput(rank int, conventional []string, check func(shape []int64) error) error {
	s := m.Photo
	outputs := m.Metadata.Outputs
	if s.Output != "" {
		conventional = []string{s.Output}
	}
	out := findOutput(outputs, conventional...)
	candidates := slices.DeleteFunc(slices.Clone(outputs), func(o oip.TensorMetadata) bool {
		suitable := len(o.Shape) == rank || (len(o.Shape) == 0 && len(outputs) == 1)
		return !suitable || !isFloat(o.Datatype) || o.Name == s.Boxes
	})
	if out == nil && s.Output == "" && len(candidates) == 1 {
		out = &candidates[0]
	}
	if out == nil || (s.Boxes != "" && findOutput(outputs, s.Boxes) == nil) {
		var all []string
		for _, o := range outputs {
			all = append(all, fmt.Sprintf("%q %v", o.Name, o.Shape))
		}
		return fmt.Errorf("cannot tell which output holds the result of task %q: the model has %s; "+
			"set --task (%s) and --output", s.Task, strings.Join(all, ", "), strings.Join(Names(Photos), ", "))
	}

	s.Output = out.Name
	if !isFloat(out.Datatype) {
		return fmt.Errorf("output: expected floating-point numbers, got %s", out.Datatype)
	}
	if err := check(out.Shape); err != nil {
		return fmt.Errorf("output %q: %w", out.Name, err)
	}
	if s.Preset {
		s.Activation = cmp.Or(s.Activation, Auto)
	}
	s.Activation = cmp.Or(s.Activation, Softmax)
	return nil
}

func isFloat(d oip.Datatype) bool {
	return slices.Contains([]oip.Datatype{oip.FP32, oip.FP64, oip.FP16, oip.BF16}, d)
}

// isVector reports whether shape holds one vector per image. Pooling layers leave two more dimensions of size 1.
func isVector(shape []int64) bool {
	isOne := func(d int64) bool { return d == 1 || d < 0 }
	return len(shape) == 2 || (len(shape) == 4 && isOne(shape[2]) && isOne(shape[3]))
}

// rowValues holds an output for one photo.
type rowValues struct {
	shape  []int64
	values []float64
}

// photoWork returns a single run on a photo. interpret gets the named outputs in order.
func photoWork(p *Photo, names []string, interpret func(outputs []rowValues) (Result, error)) *Work {
	var answer Answer
	run := Run{Inputs: func() []oip.Tensor { return p.Inputs }}
	run.Interpret = func(outputs []oip.Tensor) (err error) {
		rows := make([]rowValues, len(outputs))
		for i, t := range outputs {
			if len(t.Shape) < 2 || t.Shape[0] != 1 {
				return fmt.Errorf("output %q: expected one row for one image, got shape %v", t.Name, t.Shape)
			}
			rows[i].shape = t.Shape
			if rows[i].values, err = t.Floats(); err != nil {
				return err
			}
		}
		if answer.Photo, err = interpret(rows); err != nil {
			return fmt.Errorf("output %q: %w", names[0], err)
		}
		return nil
	}
	return &Work{Outputs: names, Runs: []Run{run}, Rows: 1, Answer: func() Answer { return answer }}
}

// label returns the name of a class, or its index if it has no name.
func (s *PhotoSettings) label(class int) string {
	if class >= 0 && class < len(s.Labels) {
		return s.Labels[class]
	}
	return strconv.Itoa(class)
}

// Tensors encodes the result of the named task as the outputs of an inference.
func (r *Result) Tensors(task string) []oip.Tensor { return Named(Photos, task).encode(r) }

// Decode reverses Result.Tensors. It reports false if no task has such outputs.
func Decode(outputs []oip.Tensor) (Result, bool) {
	byName := map[string]*oip.Tensor{}
	for i := range outputs {
		byName[outputs[i].Name] = &outputs[i]
	}
	for _, t := range Photos {
		if r, ok := t.decode(byName); ok {
			return r, true
		}
	}
	return Result{}, false
}

// encodeClasses returns the outputs "label" BYTES [k], "probability" FP64 [k] and "index" INT64 [k].
func encodeClasses(classes []Class) []oip.Tensor {
	var labels []string
	var probabilities, indexes []byte
	for _, c := range classes {
		labels = append(labels, c.Label)
		probabilities = binary.LittleEndian.AppendUint64(probabilities, math.Float64bits(c.Probability))
		indexes = binary.LittleEndian.AppendUint64(indexes, uint64(c.Index))
	}
	shape := []int64{int64(len(classes))}
	return []oip.Tensor{
		oip.FromStrings("label", shape, labels...),
		{Name: "probability", Datatype: oip.FP64, Shape: shape, Data: probabilities},
		{Name: "index", Datatype: oip.INT64, Shape: shape, Data: indexes},
	}
}

// decodeClasses reverses encodeClasses.
func decodeClasses(outputs map[string]*oip.Tensor) ([]Class, bool) {
	if outputs["label"] == nil {
		return nil, false
	}
	labels, err := outputs["label"].ByteStrings()
	probabilities, indexes := words(outputs["probability"]), words(outputs["index"])
	if err != nil || len(probabilities) != len(labels) || len(indexes) != len(labels) {
		return nil, false
	}
	classes := make([]Class, len(labels))
	for i, label := range labels {
		probability := math.Float64frombits(probabilities[i])
		classes[i] = Class{Label: string(label), Probability: probability, Index: int(indexes[i])}
	}
	return classes, true
}

// words returns the elements of a tensor with 8-byte elements. t may be nil.
func words(t *oip.Tensor) (values []uint64) {
	if t != nil && t.Datatype.Size() == 8 && len(t.Data)%8 == 0 {
		for word := range slices.Chunk(t.Data, 8) {
			values = append(values, binary.LittleEndian.Uint64(word))
		}
	}
	return values
}
