package task

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"image"
	"math"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// Detection thresholds and limits, which are the defaults of Ultralytics and transformers.
const (
	yoloThreshold = 0.25 // probability
	detrThreshold = 0.5
	maxOverlap    = 0.7 // intersection over union of two boxes of the same class
	maxDetections = 300
	maxCandidates = 30_000 // boxes that are checked for overlaps
)

// maxFilteredBoxes is the number of boxes up to which a YOLO model is assumed to have filtered them.
const maxFilteredBoxes = 1000

// detection is a classified box, in the coordinates of the model's input.
type detection struct {
	left, top, right, bottom float64
	class                    int
	score                    float64
}

// centered returns a detection with the given center and size, each multiplied by unit.
func centered(x, y, width, height float64, unit image.Point) detection {
	w := float64(unit.X)
	h := float64(unit.Y)
	return detection{
		left: (x - width/2) * w, top: (y - height/2) * h, right: (x + width/2) * w, bottom: (y + height/2) * h,
	}
}

// boxesOutput is the conventional name of the output with the boxes of the DETR family.
const boxesOutput = "pred_boxes"

// detrActivations maps the model types of supported detectors to their activation.
var detrActivations = map[string]Activation{
	"detr": Softmax, "table-transformer": Softmax, "yolos": Softmax,
	"conditional_detr": Sigmoid, "deformable_detr": Sigmoid, "rt_detr": Sigmoid, "rt_detr_v2": Sigmoid,
}

// detect returns the labeled boxes that a model of the YOLO or the DETR family finds in a photo.
type detect struct{}

func (detect) Name() string { return "detect" }

func (detect) Traits(post *Postprocess) Traits {
	t := Traits{Framing: Stretch, AlsoAnswers: Classify}
	t.Ultralytics = []string{"detect", "segment", "pose"} // segment and pose models also output boxes
	if post.Boxes == "" && !post.fractions {
		t.Framing = Letterbox
	}
	return t
}

func (t detect) fromHub(c *HubModel, _ int, _ []oip.TensorMetadata) *Postprocess {
	activation := detrActivations[c.Type]
	focal := c.FocalLoss == nil || *c.FocalLoss
	if c.HasSuffix("ForObjectDetection") && activation != "" && focal {
		return &Postprocess{Task: t.Name(), Activation: activation, Boxes: boxesOutput}
	}
	return nil
}

func (detect) suggested(s *PhotoSettings, outputs []oip.TensorMetadata) bool {
	return s.Boxes != "" || findOutput(outputs, boxesOutput) != nil
}

func (t detect) Recognize(m *Model) (Handler, error) {
	if !m.takesPhotosFor(t) {
		return nil, ErrUnsuited
	}
	r := &detector{m.Photo}
	if r.Boxes == "" && findOutput(m.Metadata.Outputs, boxesOutput) != nil {
		r.Boxes = boxesOutput
	}
	return r, m.chooseOutput(3, []string{"logits", "pred_logits", "output0"}, func(shape []int64) error {
		if r.Boxes != "" && len(shape) == 3 {
			r.Activation = r.detrActivation(shape[2])
		}
		return r.checkShape(shape)
	})
}

// encode adds the output "box" INT64 [k, 4] to those of a classifier.
func (detect) encode(r *Result) []oip.Tensor {
	boxes := oip.Tensor{Name: "box", Datatype: oip.INT64, Shape: []int64{int64(len(r.Classes)), 4}}
	for _, c := range r.Classes {
		for _, v := range c.Box {
			boxes.Data = binary.LittleEndian.AppendUint64(boxes.Data, uint64(v))
		}
	}
	return append(encodeClasses(r.Classes), boxes)
}

func (detect) decode(outputs map[string]*oip.Tensor) (Result, bool) {
	classes, ok := decodeClasses(outputs)
	boxes := words(outputs["box"])
	if !ok || len(outputs) != 4 || len(boxes) != 4*len(classes) {
		return Result{}, false
	}
	for i, v := range boxes {
		classes[i/4].Box = append(classes[i/4].Box, int(v))
	}
	return Result{Classes: classes}, true
}

type detector struct{ *PhotoSettings }

// detrActivation returns the activation for the given number of scores per box, unless the settings have one.
func (r *detector) detrActivation(scores int64) Activation {
	labels := int64(len(r.Labels))
	switch {
	case r.Activation == Softmax || r.Activation == Sigmoid || labels == 0:
		return r.Activation
	case scores == labels+1:
		return Softmax
	case scores == labels:
		return Sigmoid
	}
	return r.Activation
}

// checkShape checks the shape of the main output as far as it is known.
func (r *detector) checkShape(shape []int64) error {
	if len(shape) != 0 && len(shape) != 3 {
		return fmt.Errorf("expected shape [N, boxes, values] or [N, values, boxes], got %v", shape)
	}
	if len(shape) == 0 {
		shape = []int64{-1, -1, -1}
	}
	if r.Boxes == "" {
		if shape[1] < 0 || shape[2] < 0 {
			return nil
		}
		_, err := r.yoloLayout(int(shape[1]), int(shape[2]))
		return err
	}

	if r.Activation != Softmax && r.Activation != Sigmoid {
		return errors.New(`cannot tell whether the last score of each box in "` + r.Boxes + `" means "no object": ` +
			"set --labels, or --activation to softmax (it does, as in DETR) or sigmoid (as in RT-DETR)")
	}
	labels := int64(len(r.Labels))
	scores := labels
	if r.Activation == Softmax {
		scores++
	}
	if labels > 0 && shape[2] >= 0 && shape[2] != scores {
		return fmt.Errorf("expected %d scores per box for %d labels, got %d", scores, labels, shape[2])
	}
	return nil
}

func (r *detector) Prepare(_ context.Context, in *Input) (*Work, error) {
	names := []string{r.Output}
	if r.Boxes != "" {
		names = append(names, r.Boxes)
	}
	return photoWork(&in.Photo, names, func(outputs []rowValues) (result Result, err error) {
		if err = r.checkShape(outputs[0].shape); err == nil {
			result.Classes, err = r.detect(outputs, &in.Photo)
		}
		return result, err
	}), nil
}

// detect returns the detections in a photo, highest score first.
func (r *detector) detect(outputs []rowValues, p *Photo) ([]Class, error) {
	shape, values := outputs[0].shape, outputs[0].values
	q := p.Query
	var found []detection
	var overlapping bool
	if r.Boxes != "" {
		boxes := outputs[1]
		if !slices.Equal(boxes.shape, []int64{1, shape[1], 4}) || shape[2] < 1 {
			return nil, fmt.Errorf("expected scores and 4 coordinates for each box, got shapes %v and %v", shape, boxes.shape)
		}
		found = r.detrDetections(values, boxes.values, p.Tensor, cmp.Or(q.Threshold, detrThreshold))
	} else {
		layout, err := r.yoloLayout(int(shape[1]), int(shape[2]))
		if err != nil {
			return nil, err
		}
		found = layout.detections(values, p.Tensor, cmp.Or(q.Threshold, yoloThreshold))
		overlapping = !layout.filtered && !layout.fractions
	}

	slices.SortStableFunc(found, func(a, b detection) int { return cmp.Compare(b.score, a.score) })
	limit := min(cmp.Or(q.TopK, maxDetections), maxDetections)
	if overlapping {
		found = suppressOverlaps(found[:min(len(found), maxCandidates)], limit)
	}
	classes := []Class{}
	for _, d := range found[:min(len(found), limit)] {
		clip := r.Boxes == "" && !r.fractions // as the model's own library does
		classes = append(classes, Class{
			Label: r.label(d.class), Probability: min(d.score, 1), Index: d.class, Box: p.inImage(d, clip),
		})
	}
	return classes, nil
}

// detrDetections interprets the outputs of the DETR family: logits [boxes, scores] and boxes [boxes, 4], given as
// center and size in fractions of the input. With a softmax, the last score means "no object" and each box has one
// class. With a sigmoid, a box is reported once for each of its classes.
func (r *detector) detrDetections(logits, boxes []float64, input image.Point, threshold float64) (found []detection) {
	n := len(boxes) / 4
	for i := range n {
		scores := logits[i*len(logits)/n:][:len(logits)/n]
		r.Activation.apply(scores)
		best := -1
		if r.Activation == Softmax {
			if scores = scores[:len(scores)-1]; len(scores) > 0 {
				best = slices.Index(scores, slices.Max(scores))
			}
		}
		for class, score := range scores {
			if score > threshold && (best < 0 || class == best) {
				d := centered(boxes[4*i], boxes[4*i+1], boxes[4*i+2], boxes[4*i+3], input)
				d.class = class
				d.score = score
				found = append(found, d)
			}
		}
	}
	return found
}

// yoloLayout describes the single output of a YOLO model. These layouts exist, where C is the number of classes:
//
//   - [4+C, boxes], YOLOv8 and later: center, width, height and one score per class.
//   - [boxes, 5+C], YOLOv5 to YOLOv7: the same, with an objectness score before the class scores.
//   - [boxes, 6], YOLOv10 and exports with NMS: corners, score and class of filtered boxes.
//   - [boxes, 4+C] or [boxes, 6], the RT-DETR of Ultralytics: center and size are fractions of the input.
type yoloLayout struct {
	boxes, perBox       int
	columns             bool // each box is a column
	filtered, fractions bool
	firstScore, classes int
}

// yoloLayout infers the layout of an output with shape [rows, columns].
func (r *detector) yoloLayout(rows, columns int) (yoloLayout, error) {
	labels := len(r.Labels)
	y := yoloLayout{boxes: rows, perBox: columns, firstScore: 4, classes: labels, fractions: r.fractions}
	few := rows <= maxFilteredBoxes
	switch {
	case few && columns == 6:
		y.filtered = true
		return y, nil
	case rows < columns || labels > 0 && rows == 4+labels:
		y.columns = true
		y.boxes, y.perBox = columns, rows
	case few && labels > 0 && columns == 4+labels:
		y.fractions = true
	case few && r.extras && columns > 6:
		y.filtered = true
		return y, nil
	case !few:
		y.firstScore = 5
	default:
		y.perBox = 0
	}
	if labels == 0 {
		y.classes = y.perBox - y.firstScore
	}
	rest := y.perBox - y.firstScore - y.classes
	if y.classes < 1 || rest < 0 || rest > 0 && !r.extras {
		return y, fmt.Errorf("shape [N, %d, %d] matches no known detector with %d labels: expected the output of YOLO, "+
			"or DETR's \"logits\" and %q", rows, columns, labels, boxesOutput)
	}
	return y, nil
}

// detections returns the boxes whose best class scores above threshold. It ignores NaN scores.
func (y *yoloLayout) detections(values []float64, input image.Point, threshold float64) (found []detection) {
	unit := image.Pt(1, 1)
	if y.fractions {
		unit = input
	}
	for box := range y.boxes {
		at := func(i int) float64 {
			if y.columns {
				return values[i*y.boxes+box]
			}
			return values[box*y.perBox+i]
		}
		d := centered(at(0), at(1), at(2), at(3), unit)
		if y.filtered {
			if !y.fractions {
				d = detection{left: at(0), top: at(1), right: at(2), bottom: at(3)}
			}
			d.score = at(4)
			d.class = max(0, int(at(5)))
		} else {
			for class := range y.classes {
				if score := at(y.firstScore + class); score > d.score {
					d.class = class
					d.score = score
				}
			}
			if y.firstScore == 5 {
				d.score *= at(4)
			}
		}
		if d.score > threshold {
			found = append(found, d)
		}
	}
	return found
}

// overlap returns the intersection over union of two boxes.
func (d *detection) overlap(o *detection) float64 {
	area := func(left, top, right, bottom float64) float64 { return max(0, right-left) * max(0, bottom-top) }
	shared := area(max(d.left, o.left), max(d.top, o.top), min(d.right, o.right), min(d.bottom, o.bottom))
	all := area(d.left, d.top, d.right, d.bottom) + area(o.left, o.top, o.right, o.bottom) - shared
	if all <= 0 {
		return 0
	}
	return shared / all
}

// suppressOverlaps applies non-maximum suppression (NMS) to boxes that are sorted by score: it drops those that largely
// overlap a better box of the same class. It returns up to limit boxes.
func suppressOverlaps(sorted []detection, limit int) (kept []detection) {
	for _, d := range sorted {
		if len(kept) == limit {
			break
		}
		if !slices.ContainsFunc(kept, func(o detection) bool { return o.class == d.class && o.overlap(&d) > maxOverlap }) {
			kept = append(kept, d)
		}
	}
	return kept
}

// inImage maps a box from the model's input to the photo, and clips it to the photo if asked. It returns
// left, top, right and bottom.
func (p *Photo) inImage(d detection, clip bool) []int {
	convert := func(v float64, offset, resized, original int) int {
		v = (v - float64(offset)) * float64(original) / float64(resized)
		low, high := 0.0, float64(original)
		if !clip {
			low, high = math.MinInt32, math.MaxInt32
		}
		if math.IsNaN(v) {
			return 0
		}
		return int(math.Round(max(low, min(v, high))))
	}
	x := func(v float64) int { return convert(v, p.Resized.Min.X, p.Resized.Dx(), p.Size.X) }
	y := func(v float64) int { return convert(v, p.Resized.Min.Y, p.Resized.Dy(), p.Size.Y) }
	return []int{x(d.left), y(d.top), x(d.right), y(d.bottom)}
}
