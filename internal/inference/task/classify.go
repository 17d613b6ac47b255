package task

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// Classify is the name of the task that returns the classes of a photo.
const Classify = "classify"

// DefaultTopK is the number of classes that a classifier returns by default.
const DefaultTopK = 5

// scoreOutputs lists the conventional names of an output [N, classes], in order of preference.
var scoreOutputs = []string{"logits", "probabilities", "probs", "scores"}

type classify struct{}

func (classify) Name() string { return Classify }

func (classify) Traits(*Postprocess) Traits {
	return Traits{Options: []string{optionThreshold, optionTopK, optionClasses}}
}

func (classify) fromHub(c *HubModel, labels int, _ []oip.TensorMetadata) *Postprocess {
	switch {
	case c.headless():
		return nil
	case c.FromTimm && len(c.Architectures) == 0:
		return &Postprocess{Activation: Auto}
	case c.HasSuffix("ForImageClassification", "ForImageClassificationWithTeacher"):
		return &Postprocess{Task: Classify, Activation: activationOf(c.Problem, labels, Auto)}
	}
	return nil
}

func (classify) suggested(*PhotoSettings, []oip.TensorMetadata) bool { return false }

func (t classify) Recognize(m *Model) (Handler, error) {
	if !m.takesPhotosFor(t) {
		return nil, ErrUnsuited
	}
	c := &classifier{m.Photo}
	if err := m.chooseOutput(2, scoreOutputs, c.checkShape); err != nil {
		return nil, err
	}
	if m.LastOperator != nil && c.isConverted(m.LastOperator(c.Output)) {
		c.Activation = None
	}
	return c, nil
}

type classifier struct{ *PhotoSettings }

// isConverted reports whether the operator that computes the output already applies the activation. This is decided
// once for the model, because logits can look like probabilities by chance.
func (c *classifier) isConverted(operator string) bool {
	if c.Activation == Sigmoid {
		return operator == "Sigmoid"
	}
	named := c.Output == "probabilities" || c.Output == "probs"
	return c.Activation == Auto && (named || operator == "Softmax" || operator == "Sigmoid")
}

func (c *classifier) checkShape(shape []int64) error {
	switch {
	case len(shape) == 0:
		return nil
	case !isVector(shape):
		return fmt.Errorf("expected shape [N, classes], got %v: if the model is no classifier, set --task", shape)
	case shape[1] == 1 && c.Activation != Sigmoid && c.Activation != None:
		return errors.New("the softmax of a single score is always 1: set --activation to sigmoid or none")
	case len(c.Labels) > 0 && shape[1] >= 0 && shape[1] != int64(len(c.Labels)):
		return fmt.Errorf("the model has %d classes, got %d labels", shape[1], len(c.Labels))
	}
	return nil
}

func (c *classifier) Prepare(_ context.Context, in *Input) (*Work, error) {
	return photoWork(&in.Photo, []string{c.Output}, func(outputs []oip.Tensor) (r Result, err error) {
		scores, err := outputs[0].Floats()
		if err = cmp.Or(err, c.checkShape(outputs[0].Shape)); err == nil {
			r.Classes, err = c.classify(scores, in.Photo.Options)
		}
		return r, err
	}), nil
}

// classify returns the best classes. Ties keep their order, and classes with a NaN score are omitted.
func (c *classifier) classify(scores []float64, o Options) ([]Class, error) {
	wanted, err := c.classFilter(o.Classes)
	if err != nil {
		return nil, err
	}
	classes := make([]Class, 0, len(scores))
	for k, v := range scores {
		if !math.IsNaN(v) {
			classes = append(classes, Class{Probability: v, Index: k})
		}
	}
	if len(classes) == 0 {
		return nil, fmt.Errorf("expected scores, got %d values that are all NaN", len(scores))
	}
	slices.SortFunc(classes, func(a, b Class) int { // a stable sort moves these large values far more often
		return cmp.Or(cmp.Compare(b.Probability, a.Probability), cmp.Compare(a.Index, b.Index))
	})
	sorted := make([]float64, len(classes))
	for i := range classes {
		sorted[i] = classes[i].Probability
	}
	c.Activation.apply(sorted)

	best := []Class{}
	for i, class := range classes {
		if len(best) == cmp.Or(o.TopK, DefaultTopK) || (o.Threshold != nil && sorted[i] <= *o.Threshold) {
			break
		}
		if wanted(class.Index) {
			class.Label = c.label(class.Index)
			class.Probability = max(-math.MaxFloat64, min(sorted[i], math.MaxFloat64)) // JSON has no infinity
			best = append(best, class)
		}
	}
	return best, nil
}
