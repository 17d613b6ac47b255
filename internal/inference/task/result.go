package task

import (
	"encoding/binary"
	"encoding/json"
	"math"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// MaxAnswer limits the masks, points or depths in a Result, in bytes.
const MaxAnswer = 8 << 20

// Result is the answer for one photo. Each task sets one of the first four fields. All positions are in pixels of the
// upright photo.
type Result struct {
	Classes   []Class   `json:"classes,omitzero"`  // best first
	Segments  []Segment `json:"segments,omitzero"` // largest first
	Depth     *DepthMap `json:"depth,omitzero"`
	Embedding []float32 `json:"embedding,omitzero"`

	Truncated bool     `json:"truncated,omitzero"` // there may be more objects than Classes has
	Warnings  []string `json:"warnings,omitzero"`

	fields []string // the optional outputs that each of Classes has
}

// Class is a class of the photo, or an object in it.
type Class struct {
	Label       string  `json:"label"`
	Probability float64 `json:"probability"`
	Index       int     `json:"index"`

	Box       []float32   `json:"box,omitempty"`       // left, top, right, bottom
	Oriented  []float32   `json:"obb,omitempty"`       // x and y of the center, width, height, clockwise radians
	Corners   [][]float32 `json:"corners,omitempty"`   // x and y of the four corners of Oriented
	Keypoints [][]float32 `json:"keypoints,omitempty"` // x, y, and a probability if the model has one
	Mask      *Mask       `json:"mask,omitempty"`
	Polygons  [][]int32   `json:"polygons,omitempty"` // x1, y1, x2, y2, … for each part of the mask, as in COCO
}

// Segment holds all pixels of one class.
type Segment struct {
	Label string `json:"label"`
	Index int    `json:"index"`
	Area  int    `json:"area"` // pixels
	Mask  *Mask  `json:"mask"`
}

// DepthMap holds a value for each pixel, in the model's unit.
type DepthMap struct {
	Width  int     `json:"width"`
	Height int     `json:"height"`
	Min    float32 `json:"min"`
	Max    float32 `json:"max"`
	Values []byte  `json:"values"` // little-endian float32, row by row
}

// Outputs in which a Result travels to a gateway. k is the number of classes or segments.
const (
	outLabel       = "label"       // BYTES [k]
	outProbability = "probability" // FP64 [k]
	outIndex       = "index"       // INT64 [k]
	outBox         = "box"         // FP32 [k, 4]
	outOriented    = "obb"         // FP32 [k, 5]
	outKeypoints   = "keypoints"   // FP32 [k, points, 2 or 3]
	outPolygons    = "polygons"    // BYTES [k], in JSON
	outMask        = "mask"        // BYTES [k], Mask.Counts
	outSize        = "size"        // INT64 [2], Mask.Size
	outArea        = "area"        // INT64 [k], only for segments
	outDepth       = "depth"       // FP32 [height, width]
	outEmbedding   = "embedding"   // FP32 [size]
	outTruncated   = "truncated"   // BOOL [1]
	outWarning     = "warning"     // BYTES [n], only if there are any
)

// Tensors encodes the result as the outputs of an inference.
func (r *Result) Tensors() (outputs []oip.Tensor) {
	switch {
	case r.Embedding != nil:
		outputs = append(outputs, oip.FromFloat32(outEmbedding, []int64{int64(len(r.Embedding))}, r.Embedding))
	case r.Depth != nil:
		shape := []int64{int64(r.Depth.Height), int64(r.Depth.Width)}
		outputs = append(outputs, oip.Tensor{Name: outDepth, Datatype: oip.FP32, Shape: shape, Data: r.Depth.Values})
	case r.Segments != nil:
		outputs = append(maskTensors(column(r.Segments, func(s Segment) *Mask { return s.Mask })),
			textTensor(outLabel, column(r.Segments, func(s Segment) string { return s.Label })),
			wordTensor(outIndex, oip.INT64, column(r.Segments, func(s Segment) int64 { return int64(s.Index) })),
			wordTensor(outArea, oip.INT64, column(r.Segments, func(s Segment) int64 { return int64(s.Area) })))
	default:
		outputs = r.classTensors()
	}
	if r.Warnings != nil {
		outputs = append(outputs, textTensor(outWarning, r.Warnings))
	}
	return outputs
}

func (r *Result) classTensors() []oip.Tensor {
	outputs := []oip.Tensor{
		textTensor(outLabel, column(r.Classes, func(c Class) string { return c.Label })),
		wordTensor(outProbability, oip.FP64, column(r.Classes, func(c Class) float64 { return c.Probability })),
		wordTensor(outIndex, oip.INT64, column(r.Classes, func(c Class) int64 { return int64(c.Index) })),
	}
	floats := func(name string, of func(Class) []float32, shape ...int64) {
		values := slices.Concat(column(r.Classes, of)...)
		outputs = append(outputs, oip.FromFloat32(name, slices.Insert(shape, 0, int64(len(r.Classes))), values))
	}

	for _, name := range r.fields {
		switch name {
		case outBox:
			floats(name, func(c Class) []float32 { return c.Box }, 4)
			truncated, _ := binary.Append(nil, binary.LittleEndian, r.Truncated) // cannot fail
			outputs = append(outputs, oip.Tensor{Name: outTruncated, Datatype: oip.BOOL, Shape: []int64{1}, Data: truncated})
		case outOriented:
			floats(name, func(c Class) []float32 { return c.Oriented }, 5)
		case outKeypoints:
			shape := []int64{0, 0}
			if len(r.Classes) > 0 {
				shape = []int64{int64(len(r.Classes[0].Keypoints)), int64(len(r.Classes[0].Keypoints[0]))}
			}
			floats(name, func(c Class) []float32 { return slices.Concat(c.Keypoints...) }, shape...)
		case outMask:
			outputs = append(outputs, maskTensors(column(r.Classes, func(c Class) *Mask { return c.Mask }))...)
		case outPolygons:
			outputs = append(outputs, textTensor(name, column(r.Classes, func(c Class) string {
				text, _ := json.Marshal(c.Polygons) // cannot fail
				return string(text)
			})))
		}
	}
	return outputs
}

// column returns one field of each item.
func column[T, V any](items []T, field func(T) V) []V {
	values := make([]V, len(items))
	for i, item := range items {
		values[i] = field(item)
	}
	return values
}

func textTensor(name string, texts []string) oip.Tensor {
	return oip.FromStrings(name, []int64{int64(len(texts))}, texts...)
}

func wordTensor[T int64 | float64](name string, d oip.Datatype, values []T) oip.Tensor {
	data, _ := binary.Append(nil, binary.LittleEndian, values) // cannot fail
	return oip.Tensor{Name: name, Datatype: d, Shape: []int64{int64(len(values))}, Data: data}
}

func maskTensors(masks []*Mask) []oip.Tensor {
	size := []int64{0, 0}
	if len(masks) > 0 {
		size = []int64{int64(masks[0].Size[0]), int64(masks[0].Size[1])}
	}
	counts := column(masks, func(m *Mask) string { return m.Counts })
	return []oip.Tensor{textTensor(outMask, counts), wordTensor(outSize, oip.INT64, size)}
}

// decoder reads the outputs of a replica, which a tenant may control.
type decoder struct {
	outputs []oip.Tensor
	failed  bool
}

// Decode reverses Result.Tensors. It reports false if no task has such outputs. The result does not alias them.
func Decode(outputs []oip.Tensor) (r Result, ok bool) {
	size := 0
	for _, t := range outputs {
		size += len(t.Data)
	}
	if size > 2*MaxAnswer {
		return r, false
	}

	d := &decoder{outputs: outputs}
	switch {
	case d.find(outEmbedding) != nil:
		r.Embedding = slices.Clone(d.numbers(outEmbedding, -1))
	case d.find(outDepth) != nil:
		r.Depth = d.depth()
	case d.find(outArea) != nil:
		r.Segments = d.segments()
	default:
		d.classes(&r)
	}
	if d.find(outWarning) != nil {
		r.Warnings = d.texts(outWarning, -1)
	}
	return r, !d.failed
}

func (d *decoder) find(name string) *oip.Tensor {
	if i := slices.IndexFunc(d.outputs, func(t oip.Tensor) bool { return t.Name == name }); i >= 0 {
		return &d.outputs[i]
	}
	return nil
}

// read returns the n values of an output, or any number of them if n is negative. After a failure, they are all zero.
func read[T any](d *decoder, name string, n int, convert func(*oip.Tensor) ([]T, error)) []T {
	if t := d.find(name); t != nil {
		if values, err := convert(t); err == nil && (n < 0 || len(values) == n) {
			return values
		}
	}
	d.failed = true
	return make([]T, max(0, n))
}

func (d *decoder) texts(name string, n int) []string {
	return column(read(d, name, n, (*oip.Tensor).ByteStrings), func(text []byte) string { return string(text) })
}

func (d *decoder) numbers(name string, n int) []float32 {
	values := read(d, name, n, (*oip.Tensor).Float32s)
	d.failed = d.failed || !allFinite(values)
	return values
}

// labels returns the labels, if the indexes are as many.
func (d *decoder) labels() []string {
	return d.texts(outLabel, len(d.integers(outIndex, -1)))
}

func (d *decoder) integers(name string, n int) []int64 {
	return read(d, name, n, func(t *oip.Tensor) ([]int64, error) {
		values := make([]int64, len(t.Data)/8)
		d.failed = d.failed || t.Datatype != oip.INT64
		_, err := binary.Decode(t.Data, binary.LittleEndian, values)
		return values, err
	})
}

func (d *decoder) masks(n int) []*Mask {
	size := d.integers(outSize, 2)
	return column(d.texts(outMask, n), func(counts string) *Mask {
		return &Mask{Size: [2]int{int(size[0]), int(size[1])}, Counts: counts}
	})
}

func (d *decoder) depth() *DepthMap {
	t, values := d.find(outDepth), d.numbers(outDepth, -1)
	if len(t.Shape) != 2 || t.Datatype != oip.FP32 || len(values) == 0 {
		d.failed = true
		return nil
	}
	return &DepthMap{
		Width: int(t.Shape[1]), Height: int(t.Shape[0]), Min: slices.Min(values), Max: slices.Max(values),
		Values: slices.Clone(t.Data),
	}
}

func (d *decoder) segments() []Segment {
	labels := d.labels()
	n := len(labels)
	indexes, areas, masks := d.integers(outIndex, n), d.integers(outArea, n), d.masks(n)
	segments := make([]Segment, n)
	for i := range segments {
		segments[i] = Segment{Label: labels[i], Index: int(indexes[i]), Area: int(areas[i]), Mask: masks[i]}
	}
	return segments
}

func (d *decoder) classes(r *Result) {
	labels := d.labels()
	n := len(labels)
	if n > MaxLabels {
		d.failed = true
		return
	}
	probabilities, indexes := read(d, outProbability, n, (*oip.Tensor).Floats), d.integers(outIndex, n)
	r.Classes = make([]Class, n)
	for i := range r.Classes {
		r.Classes[i] = Class{Label: labels[i], Probability: probabilities[i], Index: int(indexes[i])}
	}
	if t := d.find(outTruncated); t != nil {
		r.Truncated = slices.Equal(t.Data, []byte{1})
	}

	for _, name := range []string{outBox, outOriented, outKeypoints, outMask, outPolygons} {
		if d.find(name) == nil {
			continue
		}
		r.fields = append(r.fields, name)
		if n > 0 {
			d.field(name, r.Classes)
		}
	}
}

// field sets one field of each class from the named output.
func (d *decoder) field(name string, classes []Class) {
	n := len(classes)
	rows := func(count, width int) [][]float32 {
		return slices.Collect(slices.Chunk(slices.Clone(d.numbers(name, count*width)), width))
	}
	switch name {
	case outBox: // a worker of version 0.2.0 sends integers
		for i, box := range rows(n, 4) {
			classes[i].Box = box
		}
	case outOriented:
		for i, box := range rows(n, 5) {
			classes[i].Oriented = box
			classes[i].Corners = corners(box)
		}
	case outKeypoints:
		t := d.find(name)
		valid := t.Check() == nil && len(t.Shape) == 3 && t.Shape[0] == int64(n) && t.Shape[1] > 0 && t.Shape[2] >= 2
		if !valid {
			d.failed = true
			return
		}
		count := int(t.Shape[1])
		points := rows(n*count, int(t.Shape[2]))
		for i := range classes {
			classes[i].Keypoints = points[i*count:][:count]
		}
	case outMask:
		for i, mask := range d.masks(n) {
			classes[i].Mask = mask
		}
	case outPolygons:
		for i, text := range d.texts(name, n) {
			d.failed = d.failed || json.Unmarshal([]byte(text), &classes[i].Polygons) != nil
		}
	}
}

func allFinite(values []float32) bool {
	return !slices.ContainsFunc(values, func(v float32) bool { return !(v >= -math.MaxFloat32 && v <= math.MaxFloat32) })
}
