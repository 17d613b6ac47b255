package task

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// This file holds what the tasks detect, segment, pose and obb share.

// A Layout is the form in which a detector returns its objects. Below, C is the number of classes, and E the number of
// extra values of the task, such as keypoints.
type Layout string

// The values of Layout.
const (
	// YOLO is [N, 4+C+E, boxes], since YOLOv8: center, size, and a score per class. Boxes may overlap.
	YOLO Layout = "yolo"
	// YOLOFiltered is [N, boxes, 6+E], of end-to-end models and of exports with NMS: corners, score and class.
	YOLOFiltered Layout = "yolo-end2end"
	// YOLOv5 is [N, boxes, 5+C+E], up to YOLOv7: like YOLO, with an objectness before the scores.
	YOLOv5 Layout = "yolov5"
	// RTDETR is the RT-DETR of Ultralytics. Center and size are fractions of the input. They are followed by a score and
	// a class, or in older exports by a score per class.
	RTDETR       Layout = "rtdetr"
	rtDETRScores Layout = "rtdetr-scores"
	// DETR is the family of transformers: logits [N, boxes, scores], and boxes [N, boxes, 4] as for RTDETR.
	DETR Layout = "detr"
	// Torchvision is three outputs without a batch dimension: corners [boxes, 4], classes [boxes] and scores [boxes].
	Torchvision Layout = "torchvision"
)

// Layouts lists the values of Layout.
var Layouts = []string{
	string(YOLO), string(YOLOFiltered), string(YOLOv5), string(RTDETR), string(rtDETRScores), string(DETR),
	string(Torchvision),
}

func (l Layout) isRTDETR() bool { return l == RTDETR || l == rtDETRScores }

// overlaps reports whether several boxes may stand for one object.
func (l Layout) overlaps() bool { return l == YOLO || l == YOLOv5 }

// hasClassScores reports whether each box has a score per class, and not one score and a class.
func (l Layout) hasClassScores() bool { return l != YOLOFiltered && l != RTDETR }

// width returns the number of values per box, without the extra ones.
func (l Layout) width(classes int) int {
	switch {
	case !l.hasClassScores():
		return 6
	case l == YOLOv5:
		return 5 + classes
	}
	return 4 + classes
}

// fits reports whether a YOLO or an RT-DETR with this layout could have an output of the given shape. A negative number
// is unknown.
func (l Layout) fits(shape []int64, classes, extra int) bool {
	width := shape[2]
	if l == YOLO {
		width = shape[1]
	}
	if classes < 0 || extra < 0 {
		return width < 0 || width >= int64(l.width(max(1, classes))+max(0, extra))
	}
	return width < 0 || width == int64(l.width(classes)+extra)
}

// Defaults of Ultralytics and transformers, and limits.
const (
	yoloThreshold     = 0.25 // probability
	detrThreshold     = 0.5
	yoloOverlap       = 0.7 // intersection over union
	yoloV5Overlap     = 0.45
	defaultDetections = 300
	maxDetections     = 10_000
	maxCandidates     = 30_000 // boxes that are checked for overlaps
)

// ObjectLimits returns the threshold and the most objects that apply to a request without options.
func (post *Postprocess) ObjectLimits() (threshold float64, topK int) {
	threshold = yoloThreshold
	if own, ok := map[Layout]float64{DETR: detrThreshold, Torchvision: 0}[post.Detector]; ok {
		threshold = own
	}
	return valueOr(post.Threshold, threshold), min(cmp.Or(post.TopK, defaultDetections), maxDetections)
}

// objectTraits returns the traits of a task that finds objects.
func objectTraits(post *Postprocess, options ...string) Traits {
	t := Traits{Framing: Letterbox, AlsoAnswers: []string{Classify, "detect"}}
	t.Options = append(options, optionThreshold, optionTopK, optionClasses)
	switch layout := post.Detector; {
	case layout.overlaps():
		t.Options = append(t.Options, optionIoU)
	case layout == Torchvision:
		t.Framing = AsIs
	case layout == DETR || layout.isRTDETR():
		t.Framing = Stretch
	}
	return t
}

// An object is a classified box, in the coordinates of the model's input.
type object struct {
	x, y, width, height float64 // center and size
	class               int
	score               float32
	row                 int // in the output
}

// fromCorners returns an object with the given box.
func fromCorners(left, top, right, bottom float64) object {
	return object{x: (left + right) / 2, y: (top + bottom) / 2, width: right - left, height: bottom - top}
}

// A finder reads the objects in the output of a YOLO or an RT-DETR.
type finder struct {
	*PhotoSettings
	extra    int  // values per box; negative if only a run will tell
	oriented bool // the extra value is an angle
}

// newFinder chooses the main output and its layout.
func (m *Model) newFinder(extra int) (*finder, error) {
	f := &finder{PhotoSettings: m.Photo, extra: extra}
	return f, m.chooseOutput(3, []string{"output0"}, f.chooseLayout)
}

// classes returns the number of classes, or -1 if it is unknown.
func (f *finder) classes() int { return cmp.Or(len(f.Labels), -1) }

// chooseLayout sets the layout that the metadata states. Where the metadata leaves several, the shape may rule out all
// but one. It never chooses among those that fit.
func (f *finder) chooseLayout(shape []int64) error {
	if len(shape) == 0 {
		shape = []int64{-1, -1, -1}
	}
	if len(shape) != 3 {
		return fmt.Errorf("expected shape [N, boxes, values] or [N, values, boxes], got %v", shape)
	}
	possible := []Layout{f.Detector}
	if f.Detector == "" && f.export == nil {
		return fmt.Errorf("the model does not state how its boxes are laid out: set --detector (%s)",
			strings.Join(Layouts, ", "))
	}
	if f.Detector == "" {
		possible = f.export.layouts
	}

	fitting := slices.DeleteFunc(slices.Clone(possible), func(l Layout) bool {
		onlyDetects := l.isRTDETR() || l == DETR || l == Torchvision
		return (onlyDetects && f.Task != "detect") || !l.fits(shape, f.classes(), f.extra)
	})
	if shape[2] < 0 && shape[1] >= 0 && slices.Contains(fitting, YOLO) {
		fitting = []Layout{YOLO} // only there does the last dimension vary
	}
	switch len(fitting) {
	case 0:
		return fmt.Errorf("shape %v does not fit the layout %s with %d labels and the task %s: check --labels, or set "+
			"--detector (%s)", shape, joinLayouts(possible), len(f.Labels), f.Task, strings.Join(Layouts, ", "))
	case 1:
		f.Detector = fitting[0]
		return nil
	}
	return fmt.Errorf("the exporter did not state the layout, and several fit shape %v: set --detector to %s, "+
		"or export the model with a newer version", shape, joinLayouts(fitting))
}

func joinLayouts(layouts []Layout) string {
	return strings.Join(column(layouts, func(l Layout) string { return string(l) }), " or ")
}

// A boxTable is the output of a YOLO or an RT-DETR for one photo.
type boxTable struct {
	values          []float32
	boxes, width    int
	boxStep, stride int // from one box to the next, and from one of its values to the next
	classes, extra  int
}

func (t *boxTable) at(box, i int) float64 { return float64(t.values[box*t.boxStep+i*t.stride]) }

// extras returns the extra values of a box.
func (t *boxTable) extras(box int) []float32 {
	values := make([]float32, t.extra)
	for i := range values {
		values[i] = float32(t.at(box, t.width-t.extra+i))
	}
	return values
}

// table reads an output whose boxes have the given number of extra values.
func (f *finder) table(out oip.Tensor, extra int) (t *boxTable, err error) {
	if len(out.Shape) != 3 || !f.Detector.fits(out.Shape, f.classes(), extra) {
		return nil, fmt.Errorf("shape %v does not fit the layout %s with %d labels", out.Shape, f.Detector, len(f.Labels))
	}
	t = &boxTable{boxes: int(out.Shape[1]), width: int(out.Shape[2]), boxStep: int(out.Shape[2]), stride: 1, extra: extra}
	if f.Detector == YOLO {
		t.boxes, t.width = t.width, t.boxes
		t.boxStep, t.stride = 1, t.boxes
	}
	t.classes = t.width - extra - f.Detector.width(0)
	if !f.Detector.hasClassScores() && t.classes != 0 {
		return nil, fmt.Errorf("shape %v does not fit the layout %s", out.Shape, f.Detector)
	}
	t.values, err = out.Float32s()
	return t, err
}

// best returns the best class of each box with its score. It ignores NaN scores.
func (f *finder) best(t *boxTable) (classes []int, scores []float32) {
	classes, scores = make([]int, t.boxes), make([]float32, t.boxes)
	if !f.Detector.hasClassScores() {
		for box := range t.boxes {
			scores[box], classes[box] = float32(t.at(box, 4)), int(t.at(box, 5))
		}
		return classes, scores
	}

	first := f.Detector.width(0)
	for class := range t.classes {
		at := (first + class) * t.stride
		for box := range scores {
			if score := t.values[at+box*t.boxStep]; score > scores[box] {
				scores[box], classes[box] = score, class
			}
		}
	}
	if f.Detector == YOLOv5 {
		for box := range scores {
			scores[box] *= float32(t.at(box, 4))
		}
	}
	return classes, scores
}

// find returns the objects in a photo, best first. The result has everything but its classes.
func (f *finder) find(ctx context.Context, t *boxTable, p *Photo) ([]object, Result, error) {
	threshold := float32(valueOr(p.Options.Threshold, yoloThreshold))
	var found []object
	classes, scores := f.best(t)
	for box, score := range scores {
		if !(score > threshold) {
			continue
		}
		o := object{x: t.at(box, 0), y: t.at(box, 1), width: t.at(box, 2), height: t.at(box, 3)}
		if f.Detector == YOLOFiltered && !f.oriented {
			o = fromCorners(o.x, o.y, o.width, o.height)
		}
		if f.Detector.isRTDETR() {
			o = p.fromFractions(o)
		}
		o.class, o.score, o.row = classes[box], score, box
		found = append(found, o)
	}
	isFull := !f.Detector.overlaps() && len(found) == t.boxes

	var suppress func([]object, int) []object
	if overlap := valueOr(p.Options.IoU, yoloOverlap); f.Detector.overlaps() {
		if f.Detector == YOLOv5 {
			overlap = valueOr(p.Options.IoU, yoloV5Overlap)
		}
		suppress = func(sorted []object, limit int) []object {
			if f.oriented {
				return suppressOriented(ctx, t, sorted, limit, overlap)
			}
			return suppressOverlaps(ctx, sorted, limit, overlap)
		}
	}
	found, r, err := f.choose(found, p, suppress)
	if isFull && !r.Truncated {
		r.truncate("the model returns at most %d objects: export it with a higher max_det", t.boxes)
	}
	if f.export != nil && f.export.hasNMS && threshold < yoloThreshold {
		r.Warnings = append(r.Warnings, "an export with nms=True drops the objects below its own conf, by default 0.25")
	}
	if ctx.Err() != nil {
		return nil, r, ctx.Err()
	}
	return found, r, err
}

// choose returns the best objects of the requested classes. suppress, if not nil, drops overlapping ones.
func (s *PhotoSettings) choose(
	found []object, p *Photo, suppress func(sorted []object, limit int) []object,
) ([]object, Result, error) {
	r := Result{Classes: []Class{}, fields: []string{outBox}}
	wanted, err := s.classFilter(p.Options.Classes)
	if err != nil {
		return nil, r, err
	}
	for _, o := range found {
		if err := s.checkClass(o.class); err != nil {
			return nil, r, err
		}
	}
	found = slices.DeleteFunc(found, func(o object) bool { return !wanted(o.class) })
	slices.SortStableFunc(found, func(a, b object) int { return cmp.Compare(b.score, a.score) })

	limit := min(cmp.Or(p.Options.TopK, defaultDetections), maxDetections)
	tooMany := suppress != nil && len(found) > maxCandidates
	if suppress != nil {
		found = suppress(found[:min(len(found), maxCandidates)], limit+1)
	}
	if len(found) > limit {
		found = found[:limit]
		r.truncate("there are more than %d objects: raise top_k, up to %d", limit, maxDetections)
	} else if tooMany {
		r.truncate("only the best %d boxes were considered: raise threshold", maxCandidates)
	}

	for _, o := range found {
		if sum := o.x + o.y + o.width + o.height; math.IsNaN(sum) || math.IsInf(sum, 0) {
			return nil, r, errNotFinite
		}
	}
	return found, r, nil
}

var errNotFinite = unprocessable("expected finite numbers")

// truncate marks a result as incomplete, and adds the reason.
func (r *Result) truncate(format string, args ...any) {
	r.Truncated = true
	r.Warnings = append(r.Warnings, fmt.Sprintf(format, args...))
}

// overlap returns the intersection over union of two boxes.
func (o *object) overlap(other *object) float64 {
	shared := func(a, aSize, b, bSize float64) float64 { return min(a+aSize/2, b+bSize/2) - max(a-aSize/2, b-bSize/2) }
	width := shared(o.x, o.width, other.x, other.width)
	if width <= 0 {
		return 0
	}
	both := width * max(0, shared(o.y, o.height, other.y, other.height))
	return both / (o.width*o.height + other.width*other.height - both)
}

// suppressOverlaps applies non-maximum suppression (NMS) to boxes that are sorted by score: it drops those that largely
// overlap a kept box of the same class. It returns up to limit boxes, and stops early if ctx ends.
func suppressOverlaps(ctx context.Context, sorted []object, limit int, overlap float64) (kept []object) {
	byClass := map[int][]*object{}
	for i := 0; i < len(sorted) && len(kept) < limit && ctx.Err() == nil; i++ {
		o := &sorted[i]
		if !slices.ContainsFunc(byClass[o.class], func(better *object) bool { return better.overlap(o) > overlap }) {
			byClass[o.class] = append(byClass[o.class], o)
			kept = append(kept, *o)
		}
	}
	return kept
}

// fromFractions converts a box in fractions of the model's input to pixels of it.
func (p *Photo) fromFractions(o object) object {
	width, height := float64(p.Tensor.X), float64(p.Tensor.Y)
	o.x *= width
	o.y *= height
	o.width *= width
	o.height *= height
	return o
}

// scale returns the pixels of the photo per pixel of the model's input.
func (p *Photo) scale() (x, y float64) {
	return float64(p.Size.X) / float64(p.Resized.Dx()), float64(p.Size.Y) / float64(p.Resized.Dy())
}

// point maps a point from the model's input to the photo, and clips it to the photo if asked.
func (p *Photo) point(x, y float64, clip bool) []float32 {
	scaleX, scaleY := p.scale()
	x = (x - float64(p.Resized.Min.X)) * scaleX
	y = (y - float64(p.Resized.Min.Y)) * scaleY
	if clip {
		x = max(0, min(x, float64(p.Size.X)))
		y = max(0, min(y, float64(p.Size.Y)))
	}
	return []float32{float32(x), float32(y)}
}

// report returns an object with its box in the photo.
func (s *PhotoSettings) report(o object, p *Photo) Class {
	clip := s.Detector != DETR && !s.Detector.isRTDETR() // as the model's own library does
	return Class{
		Label: s.label(o.class), Probability: float64(min(o.score, 1)), Index: o.class,
		Box: append(p.point(o.x-o.width/2, o.y-o.height/2, clip), p.point(o.x+o.width/2, o.y+o.height/2, clip)...),
	}
}

// An answerSize counts the bytes of the masks or points in a result.
type answerSize int

// admits adds the bytes of one more object, and reports whether they fit. If not, it truncates the result.
func (a *answerSize) admits(r *Result, bytes int) bool {
	*a += answerSize(bytes)
	if *a > MaxAnswer {
		r.truncate("the answer has reached its limit of %d MiB: raise threshold, or send a smaller photo", MaxAnswer>>20)
	}
	return *a <= MaxAnswer
}
