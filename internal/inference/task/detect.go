package task

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// boxesOutput is the conventional name of the output with the boxes of the DETR family.
const boxesOutput = "pred_boxes"

// detrActivations maps the model types of supported detectors to their activation.
var detrActivations = map[string]Activation{
	"detr": Softmax, "table-transformer": Softmax, "yolos": Softmax,
	"conditional_detr": Sigmoid, "deformable_detr": Sigmoid, "rt_detr": Sigmoid, "rt_detr_v2": Sigmoid, "rf_detr": Sigmoid,
}

// detect returns the labeled boxes that a model finds in a photo.
type detect struct{}

func (detect) Name() string { return "detect" }

func (detect) Traits(post *Postprocess) Traits { return objectTraits(post) }

func (t detect) fromHub(c *HubModel, _ int, _ []oip.TensorMetadata) *Postprocess {
	activation := detrActivations[c.Type]
	focal := c.FocalLoss == nil || *c.FocalLoss
	if !c.HasSuffix("ForObjectDetection") || activation == "" || !focal {
		return nil
	}
	post := &Postprocess{Task: t.Name(), Activation: activation, Boxes: boxesOutput}
	if c.Type == "conditional_detr" || c.Type == "deformable_detr" {
		post.TopK = 100 // as in their processors
	}
	return post
}

func (detect) suggested(s *PhotoSettings, outputs []oip.TensorMetadata) bool {
	return s.Boxes != "" || s.Detector != "" || findOutput(outputs, boxesOutput) != nil
}

func (t detect) Recognize(m *Model) (Handler, error) {
	if !m.takesPhotosFor(t) {
		return nil, ErrUnsuited
	}
	s := m.Photo
	switch {
	case s.Detector == Torchvision:
		return newTorchvision(m)
	case s.Detector == DETR || s.Boxes != "" || findOutput(m.Metadata.Outputs, boxesOutput) != nil:
		return newDETR(m)
	case s.Detector == "" && s.export == nil && torchvisionOutputs(m.Metadata.Outputs) != nil:
		return nil, errors.New("the model does not state how its boxes are laid out: if torchvision made it, " +
			"set --detector torchvision")
	}

	// Outputs of other tasks of Ultralytics have extra values, which this task leaves out.
	extra := 0
	if s.export != nil {
		extra = s.export.extra(m.Metadata.Outputs)
	}
	f, err := m.newFinder(extra)
	return yoloDetector{f}, err
}

type yoloDetector struct{ *finder }

func (d yoloDetector) Prepare(ctx context.Context, in *Input) (*Work, error) {
	p := &in.Photo
	return photoWork(p, []string{d.Output}, func(outputs []oip.Tensor) (Result, error) {
		table, err := d.table(outputs[0], d.extra)
		if err != nil {
			return Result{}, err
		}
		found, r, err := d.find(ctx, table, p)
		r.Classes = column(found, func(o object) Class { return d.report(o, p) })
		return r, err
	}), nil
}

// detr interprets the layout DETR. With a softmax, the last score means "no object" and each box has one class. With a
// sigmoid, a box is reported once for each of its classes.
type detr struct{ *PhotoSettings }

func newDETR(m *Model) (Handler, error) {
	d := detr{m.Photo}
	if d.Detector != "" && d.Detector != DETR {
		return nil, fmt.Errorf("detector: a model with an output for its boxes has the layout %s, not %s", DETR, d.Detector)
	}
	d.Detector = DETR
	if d.Boxes == "" {
		d.Boxes = boxesOutput
	}
	return d, m.chooseOutput(3, []string{"logits", "pred_logits"}, func(shape []int64) error {
		labels := int64(len(d.Labels))
		if d.Activation != Softmax && d.Activation != Sigmoid && labels > 0 && len(shape) == 3 {
			d.Activation = map[int64]Activation{labels + 1: Softmax, labels: Sigmoid}[shape[2]]
		}
		return d.checkShape(shape)
	})
}

// checkShape checks the shape of the logits as far as it is known.
func (d detr) checkShape(shape []int64) error {
	if len(shape) != 0 && len(shape) != 3 {
		return fmt.Errorf("expected shape [N, boxes, scores], got %v", shape)
	}
	if d.Activation != Softmax && d.Activation != Sigmoid {
		return errors.New(`cannot tell whether the last score of each box in "` + d.Boxes + `" means "no object": ` +
			"set --labels, or --activation to softmax (it does, as in DETR) or sigmoid (as in RT-DETR)")
	}
	labels := int64(len(d.Labels))
	scores := labels
	if d.Activation == Softmax {
		scores++
	}
	if labels > 0 && len(shape) == 3 && shape[2] >= 0 && shape[2] != scores {
		return fmt.Errorf("expected %d scores per box for %d labels, got %d", scores, labels, shape[2])
	}
	return nil
}

func (d detr) Prepare(_ context.Context, in *Input) (*Work, error) {
	p := &in.Photo
	return photoWork(p, []string{d.Output, d.Boxes}, func(outputs []oip.Tensor) (Result, error) {
		shape := outputs[0].Shape
		logits, err1 := outputs[0].Floats()
		boxes, err2 := outputs[1].Floats()
		if err := errors.Join(err1, err2, d.checkShape(shape)); err != nil {
			return Result{}, err
		}
		if !slices.Equal(outputs[1].Shape, []int64{1, shape[1], 4}) || shape[2] < 1 {
			return Result{}, fmt.Errorf("expected scores and 4 coordinates for each box, got shapes %v and %v",
				shape, outputs[1].Shape)
		}

		found, r, err := d.choose(d.objects(logits, boxes, p), p, nil)
		r.Classes = column(found, func(o object) Class { return d.report(o, p) })
		return r, err
	}), nil
}

func (d detr) objects(logits, boxes []float64, p *Photo) (found []object) {
	threshold := valueOr(p.Options.Threshold, detrThreshold)
	n := len(boxes) / 4
	for i := range n {
		scores := logits[i*len(logits)/n:][:len(logits)/n]
		d.Activation.apply(scores)
		best := -1
		if d.Activation == Softmax && len(scores) > 0 {
			scores = scores[:len(scores)-1]
			best = slices.Index(scores, slices.Max(append([]float64{0}, scores...)))
		}
		for class, score := range scores {
			if score > threshold && (d.Activation != Softmax || class == best) {
				o := object{x: boxes[4*i], y: boxes[4*i+1], width: boxes[4*i+2], height: boxes[4*i+3]}
				o.class, o.score = class, float32(score)
				found = append(found, p.fromFractions(o))
			}
		}
	}
	return found
}

// torchvision interprets the layout Torchvision.
type torchvision struct {
	*PhotoSettings
	outputs []string // boxes, classes and scores
}

// torchvisionOutputs returns the names of the boxes, the classes and the scores, or nil. Their types tell them apart.
// Their order differs among the models, so that their names are often mixed up.
func torchvisionOutputs(outputs []oip.TensorMetadata) []string {
	var names []string
	for _, kind := range []struct {
		rank  int
		float bool
	}{{2, true}, {1, false}, {1, true}} {
		i := slices.IndexFunc(outputs, func(o oip.TensorMetadata) bool {
			return len(o.Shape) == kind.rank && isFloat(o.Datatype) == kind.float
		})
		if i < 0 {
			return nil
		}
		names = append(names, outputs[i].Name)
	}
	return names
}

func newTorchvision(m *Model) (Handler, error) {
	all := m.Metadata.Outputs
	d := torchvision{m.Photo, torchvisionOutputs(all)}
	if d.outputs == nil || len(all) != len(d.outputs) {
		return nil, fmt.Errorf("expected exactly the outputs boxes [n, 4], labels [n] and scores [n] for one photo, got %s; "+
			"masks and keypoints are supported only for Ultralytics", describeOutputs(all))
	}
	return d, nil
}

func (d torchvision) Prepare(_ context.Context, in *Input) (*Work, error) {
	p := &in.Photo
	return wholeWork(p, d.outputs, func(outputs []oip.Tensor) (Result, error) {
		boxes, err1 := outputs[0].Float32s()
		classes, err2 := outputs[1].Float32s()
		scores, err3 := outputs[2].Float32s()
		if errors.Join(err1, err2, err3) != nil || len(classes) != len(scores) || len(boxes) != 4*len(scores) {
			return Result{}, fmt.Errorf("expected 4 coordinates, a class and a score for each box, got shapes %v, %v and %v",
				outputs[0].Shape, outputs[1].Shape, outputs[2].Shape)
		}

		var found []object
		for i, score := range scores {
			if b := boxes[4*i:]; score > float32(valueOr(p.Options.Threshold, 0)) { // the model has applied its own
				o := fromCorners(float64(b[0]), float64(b[1]), float64(b[2]), float64(b[3]))
				o.class, o.score = int(classes[i]), score
				found = append(found, o)
			}
		}
		found, r, err := d.choose(found, p, nil)
		r.Classes = column(found, func(o object) Class { return d.report(o, p) })
		return r, err
	}), nil
}
