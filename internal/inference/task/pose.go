package task

import (
	"context"
	"errors"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// pose returns the objects that a model of Ultralytics finds, each with its keypoints.
type pose struct{ unadvertised }

func (pose) Name() string { return "pose" }

func (pose) Traits(post *Postprocess) Traits { return objectTraits(post) }

func (t pose) Recognize(m *Model) (Handler, error) {
	if !m.takesPhotosFor(t) {
		return nil, ErrUnsuited
	}
	const maxKeypoints = 10_000
	var shape []int
	if e := m.Photo.export; e != nil {
		shape = e.keypoints
	}
	valid := len(shape) == 2 && shape[0] >= 1 && shape[0] <= maxKeypoints && (shape[1] == 2 || shape[1] == 3)
	if !valid {
		return nil, errors.New(`the task pose needs an export of Ultralytics with a property "kpt_shape" such as [17, 3]`)
	}
	f, err := m.newFinder(shape[0] * shape[1])
	return poseFinder{f, shape[1]}, err
}

type poseFinder struct {
	*finder
	perPoint int // values
}

func (f poseFinder) Prepare(ctx context.Context, in *Input) (*Work, error) {
	p := &in.Photo
	return photoWork(p, []string{f.Output}, func(outputs []oip.Tensor) (Result, error) {
		table, err := f.table(outputs[0], f.extra)
		if err != nil {
			return Result{}, err
		}
		found, r, err := f.find(ctx, table, p)
		r.fields = append(r.fields, outKeypoints)

		var size answerSize
		for _, o := range found {
			values := table.extras(o.row)
			if !allFinite(values) {
				return r, errNotFinite
			}
			if !size.admits(&r, 4*len(values)) {
				break
			}
			c := f.report(o, p)
			for point := range slices.Chunk(values, f.perPoint) {
				copy(point, p.point(float64(point[0]), float64(point[1]), true))
				c.Keypoints = append(c.Keypoints, point)
			}
			r.Classes = append(r.Classes, c)
		}
		return r, err
	}), nil
}
