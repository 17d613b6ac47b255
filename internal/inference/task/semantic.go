package task

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// semantic returns the pixels of each class. The model returns logits [N, classes, height, width], as in transformers,
// or the classes themselves as integers [N, height, width], as in Ultralytics.
type semantic struct{ unadvertised }

func (semantic) Name() string { return "semantic" }

func (semantic) Traits(post *Postprocess) Traits {
	t := Traits{Framing: Stretch, Options: []string{optionClasses}}
	if post.export != nil {
		t.Framing = Letterbox
	}
	return t
}

func (t semantic) fromHub(c *HubModel, _ int, _ []oip.TensorMetadata) *Postprocess {
	if c.HasSuffix("ForSemanticSegmentation") {
		return &Postprocess{Task: t.Name()}
	}
	return nil
}

func (t semantic) Recognize(m *Model) (Handler, error) {
	if !m.takesPhotosFor(t) {
		return nil, ErrUnsuited
	}
	s := pixelClassifier{PhotoSettings: m.Photo}
	out, err := m.findResult([]string{"logits", "output0", "out"}, func(o oip.TensorMetadata) bool {
		return len(o.Shape) >= 3
	})
	if err != nil {
		return nil, err
	}
	if err := s.checkShape(out.Datatype, out.Shape); err != nil {
		return nil, fmt.Errorf("output %q: %w", out.Name, err)
	}
	if s.Activation == None || (m.LastOperator != nil && m.LastOperator(out.Name) == "Sigmoid") {
		s.boundary = 0.5
	}
	return s, nil
}

type pixelClassifier struct {
	*PhotoSettings
	boundary float32 // a model with one class has it above this value: 0 for logits, and 0.5 for probabilities
}

// withBackground returns the settings with the labels of the answer, in which a semantic model with one class has two.
func (s *PhotoSettings) withBackground() *PhotoSettings {
	if s.Task != (semantic{}).Name() || len(s.Labels) != 1 {
		return s
	}
	return &PhotoSettings{Labels: []string{"background", s.Labels[0]}}
}

func (s pixelClassifier) checkShape(d oip.Datatype, shape []int64) error {
	switch {
	case len(shape) == 0 || (len(shape) == 3 && !isFloat(d)):
		return nil
	case len(shape) != 4 || !isFloat(d):
		return fmt.Errorf("expected logits [N, classes, height, width] or integers [N, height, width], got %s %v", d, shape)
	case len(s.Labels) > 0 && shape[1] >= 0 && shape[1] != int64(len(s.Labels)):
		return fmt.Errorf("the model has %d classes, got %d labels", shape[1], len(s.Labels))
	}
	return nil
}

func (s pixelClassifier) Prepare(_ context.Context, in *Input) (*Work, error) {
	p := &in.Photo
	return photoWork(p, []string{s.Output}, func(outputs []oip.Tensor) (Result, error) {
		out := outputs[0]
		g, err := gridOf(out)
		if err = cmp.Or(s.checkShape(out.Datatype, out.Shape), err); err != nil {
			return Result{}, err
		}
		x, y, err := p.axes(g.width, g.height)
		if err != nil {
			return Result{}, err
		}

		var m classMap
		var warnings []string
		if isFloat(out.Datatype) && g.planes() == 1 {
			if s.boundary == 0 && s.Activation == "" && slices.Min(g.values) >= 0 && slices.Max(g.values) <= 1 {
				warnings = append(warnings, "all values are from 0 to 1, but count as logits: "+
					"if they are probabilities, set --activation none")
			}
			g.values = append(slices.Repeat([]float32{s.boundary}, len(g.values)), g.values...)
		}
		if isFloat(out.Datatype) {
			m, err = fromLogits(g, x, y)
		} else {
			m, err = fromClasses(g, x, y)
		}
		if err != nil {
			return Result{}, err
		}
		r, err := s.withBackground().segments(m, p)
		r.Warnings = warnings
		return r, err
	}), nil
}

// segments returns the requested classes.
func (s *PhotoSettings) segments(m classMap, p *Photo) (Result, error) {
	wanted, err := s.classFilter(p.Options.Classes)
	if err != nil {
		return Result{}, err
	}
	r := Result{Segments: []Segment{}}
	for class, pixels := range m.classes {
		if err := s.checkClass(class); err != nil {
			return r, err
		}
		if wanted(class) {
			mask := pixels.encode(p.Size.X, p.Size.Y)
			r.Segments = append(r.Segments, Segment{Label: s.label(class), Index: class, Area: pixels.area(), Mask: mask})
		}
	}
	slices.SortFunc(r.Segments, func(a, b Segment) int { return cmp.Or(b.Area-a.Area, a.Index-b.Index) })
	return r, nil
}

// A classMap collects the class of each pixel, down the columns.
type classMap struct {
	classes    map[int]*runs
	class      int // of the pixels from start to end, which are not in classes yet
	start, end int
	count      int // of runs
}

// maxRuns limits the runs of a classMap. Few of them take more than 8 bytes in a Mask.
const maxRuns = MaxAnswer / 8

var errTooDetailed = unprocessable(
	"the classes change more than %d times along the photo's columns: send a smaller photo", maxRuns)

// add appends n pixels.
func (m *classMap) add(class, n int) {
	if class != m.class {
		m.flush()
		m.class = class
	}
	m.end += n
}

func (m *classMap) flush() {
	if m.end == m.start {
		return
	}
	if m.classes[m.class] == nil {
		m.classes[m.class] = new(runs)
	}
	m.classes[m.class].add(m.start, m.end)
	m.start = m.end
	m.count++
}

// fromClasses resizes a grid of classes to the photo.
func fromClasses(g grid, x, y axis) (classMap, error) {
	m := classMap{classes: map[int]*runs{}}
	rows := y.nearest()
	ranges := spans(rows)
	for _, c := range x.nearest() {
		for _, span := range ranges {
			m.add(int(g.values[rows[span.from].first*g.width+c.first]), span.to-span.from)
		}
		if m.count > maxRuns || len(m.classes) > MaxLabels {
			return m, errTooDetailed
		}
	}
	m.flush()
	return m, nil
}

// fromLogits resizes logits bilinearly to the photo, and takes the best class at each pixel. Between four cells, only
// few classes can be the best, so it interpolates only those.
func fromLogits(g grid, x, y axis) (classMap, error) {
	m := classMap{classes: map[int]*runs{}}
	best, finite := g.best()
	if !finite {
		return m, errNotFinite
	}

	columns, rows := x.linear(0, x.pixels), y.linear(0, y.pixels)
	ranges := spans(rows)
	rivals := make([][]rival, len(ranges))
	for _, strip := range spans(columns) {
		for i, span := range ranges {
			rivals[i] = g.rivals(rivals[i][:0], best, columns[strip.from], rows[span.from])
		}
		for _, c := range columns[strip.from:strip.to] {
			for i, span := range ranges {
				m.addBest(rivals[i], c, rows[span.from:span.to])
			}
			if m.count > maxRuns {
				return m, errTooDetailed
			}
		}
	}
	m.flush()
	return m, nil
}

// best returns the first plane with the largest value at each cell, and reports whether all values are numbers.
func (g *grid) best() (planes []int32, valid bool) {
	planes = make([]int32, g.width*g.height)
	largest := slices.Repeat([]float32{-math.MaxFloat32}, len(planes))
	for plane := range g.planes() {
		for cell, v := range g.plane(plane) {
			if v <= largest[cell] {
				continue
			}
			if !(v <= math.MaxFloat32) {
				return nil, false
			}
			largest[cell], planes[cell] = v, int32(plane)
		}
	}
	return planes, true
}

// A rival is a class with its logits at four neighboring cells: upper left, upper right, lower left and lower right.
type rival struct {
	class        int
	at           [4]float32
	above, below float32 // in the current column
}

// rivals appends the classes that can be the best between four cells, in ascending order.
func (g *grid) rivals(all []rival, best []int32, c, r tap) []rival {
	cells := [4]int{
		r.first*g.width + c.first, r.first*g.width + c.second, r.second*g.width + c.first, r.second*g.width + c.second,
	}
	logits := func(class int) rival {
		plane := g.plane(class)
		return rival{class: class, at: [4]float32{plane[cells[0]], plane[cells[1]], plane[cells[2]], plane[cells[3]]}}
	}
	winners := make([]rival, 0, len(cells))
	for _, cell := range cells {
		if class := int(best[cell]); !slices.ContainsFunc(winners, func(w rival) bool { return w.class == class }) {
			winners = append(winners, logits(class))
		}
	}
	if len(winners) == 1 {
		return append(all, winners[0])
	}

	for class := range g.planes() {
		one := logits(class)
		beaten := slices.ContainsFunc(winners, func(w rival) bool {
			return w.at[0] > one.at[0] && w.at[1] > one.at[1] && w.at[2] > one.at[2] && w.at[3] > one.at[3]
		})
		if !beaten {
			all = append(all, one)
		}
	}
	return all
}

// addBest appends the best of the rivals for some pixels of a column that lie between the same cells.
func (m *classMap) addBest(rivals []rival, c tap, rows []tap) {
	if len(rivals) == 1 {
		m.add(rivals[0].class, len(rows))
		return
	}
	for i := range rivals {
		r := &rivals[i]
		r.above, r.below = c.mix(r.at[0], r.at[1]), c.mix(r.at[2], r.at[3])
	}
	winner := func(row tap) (class int) {
		largest := float32(math.Inf(-1))
		for i := range rivals {
			if v := row.mix(rivals[i].above, rivals[i].below); v > largest {
				largest, class = v, rivals[i].class
			}
		}
		return class
	}

	// The logits are linear here, so each class wins in one range at most.
	last := winner(rows[len(rows)-1])
	for i, row := range rows {
		class := winner(row)
		if class == last {
			m.add(class, len(rows)-i)
			return
		}
		m.add(class, 1)
	}
}
