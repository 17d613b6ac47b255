package worker

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"image"
	"image/png"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/photo"
	"github.com/rxvision/rxvision/internal/inference/task"
)

// trialTime limits a trial, so that the push of a slow model does not time out.
const trialTime = 20 * time.Second

// A doubt is the failure of an input that may not have been valid.
type doubt struct{ error }

// recordTrial runs a trial, and adds its outcome to a model's properties.
func recordTrial(ctx context.Context, meta *oip.ModelMetadata, try func(context.Context) error) {
	ctx, cancel := context.WithTimeout(ctx, trialTime)
	defer cancel()
	err := try(ctx)

	outcome := modelconfig.TrialFailed
	_, isDoubt := errors.AsType[doubt](err)
	switch {
	case err == nil:
		outcome = modelconfig.TrialPassed
	case ctx.Err() != nil:
		outcome, err = modelconfig.TrialSkipped, fmt.Errorf("it takes more than %s on a CPU", trialTime)
	case isDoubt:
		outcome = modelconfig.TrialInconclusive
	}
	if err != nil {
		outcome += fmt.Sprintf(": %.500s", strings.Join(strings.Fields(err.Error()), " "))
	}

	if meta.Properties == nil {
		meta.Properties = map[string]string{}
	}
	meta.Properties[modelconfig.TrialProperty] = outcome
}

// try passes made-up requests through the model's tasks, and returns an error unless each gets a usable answer. The
// sample is the result of warmUp.
func (m *model) try(ctx context.Context, sample []oip.Tensor) error {
	textTasks := task.OfTexts(m.metadata.Properties)
	if m.record == nil && len(textTasks) == 0 {
		return m.tryTensors(ctx, sample)
	}

	if m.record != nil {
		if err := m.tryPhotos(ctx, sample); err != nil {
			return err
		}
	}
	for _, t := range textTasks {
		if err := m.tryTexts(ctx, t); err != nil {
			return fmt.Errorf("it does not %s: %w", t.About().Verb, err)
		}
	}
	if m.tasks.Text != nil {
		return m.tasks.Text.CheckVocabulary(m.probe(ctx))
	}
	return nil
}

// tryPhotos sends a wide photo, and also a tall one if that gives the model another shape.
func (m *model) tryPhotos(ctx context.Context, sample []oip.Tensor) error {
	name, handler, err := m.photoHandler("")
	if err != nil {
		return err
	}
	var options task.Options
	if name == "zero-shot" {
		options.Labels = []string{"a cat", "a small red bicycle"}
	}
	if options, err = m.record.PhotoSettings().Resolve(name, options); err != nil {
		return err
	}

	var tried image.Point
	for _, size := range []image.Point{{320, 240}, {240, 320}} {
		im := photo.Resize(madeUpPhoto(size), &m.record.Preprocess)
		if im.Size == tried {
			break
		}
		tried = im.Size

		in := &task.Input{Photo: m.record.Photo(photo.Tensor(&m.record.Preprocess, im), size, options)}
		for _, t := range sample {
			isSet := slices.ContainsFunc(in.Photo.Inputs, func(other oip.Tensor) bool { return other.Name == t.Name })
			if m.takesFeatures() && !isSet {
				in.Photo.Inputs = append(in.Photo.Inputs, t)
			}
		}
		err := m.tryTask(ctx, handler, in)
		if err != nil && m.takesFeatures() {
			return doubt{err}
		}
		if err != nil {
			return fmt.Errorf("a photo, prepared as %d by %d pixels, gets no answer: %w", im.Size.X, im.Size.Y, err)
		}
	}
	return nil
}

// madeUpPhoto returns gradients with edges, because a model may divide by a photo's variance.
func madeUpPhoto(size image.Point) photo.Image {
	im := photo.Image{Size: size, Original: size}
	for y := range size.Y {
		for x := range size.X {
			im.Pixels = append(im.Pixels, byte(x), byte(y), byte(x^y))
		}
	}
	return im
}

// tryTexts sends texts of different lengths, each in a run of its own.
func (m *model) tryTexts(ctx context.Context, t task.TextTask) error {
	handler, err := m.tasks.Handler(t.Name())
	if err != nil {
		return err
	}
	body, err := json.Marshal(t.Ask(task.Question{
		Model: m.metadata.Name, Query: "Where?", Texts: []string{"Here.", "Cats sleep in warm places."},
	}))
	if err != nil {
		return err
	}
	return m.tryTask(ctx, handler, &task.Input{Body: body, Reserve: func(int) error { return nil }})
}

// tryTask answers one request without the batcher. A task may read an output of NaN as an empty result, so that is an
// error here.
func (m *model) tryTask(ctx context.Context, handler task.Handler, in *task.Input) error {
	work, err := handler.Prepare(ctx, in)
	if err != nil {
		return err
	}
	if work.Close != nil {
		defer work.Close()
	}

	for _, run := range work.Runs {
		outputs, err := m.probe(ctx)(run.Inputs(), run.Outputs...)
		if err != nil {
			return err
		}
		if err := checkNumbers(outputs); err != nil {
			return err
		}
		if err := run.Interpret(outputs); err != nil {
			return err
		}
	}
	_, err = json.Marshal(work.Answer().Photo) // which refuses numbers that are not finite
	return err
}

// checkNumbers returns an error if an output has NaN or positive infinity, or no finite value. Negative infinity is
// the usual score of a class that is ruled out.
func checkNumbers(outputs []oip.Tensor) error {
	for _, t := range outputs {
		values, _ := t.Floats() // other types have none
		bad := 0
		for _, v := range values {
			if math.IsNaN(v) || math.IsInf(v, 1) {
				bad++
			}
		}

		allowed := 0
		if isMatrix(t.Shape) { // a detector drops the few candidates whose boxes overflow
			allowed = len(values) / 1000
		}
		noneFinite := len(values) > 0 && !slices.ContainsFunc(values, isFinite)
		if bad > allowed || noneFinite {
			return fmt.Errorf("output %q is NaN or infinite: check the weights, and the settings for its input", t.Name)
		}
	}
	return nil
}

// isMatrix reports whether a shape has several dimensions above 1. The scores of one photo's classes have only one.
func isMatrix(shape []int64) bool {
	return len(slices.DeleteFunc(slices.Clone(shape), func(n int64) bool { return n <= 1 })) > 1
}

// tryTensors tries a model without a task. Only its author knows which inputs are valid, so a failure is a doubt.
func (m *model) tryTensors(ctx context.Context, sample []oip.Tensor) error {
	if m.warmUpErr != nil {
		return doubt{m.warmUpErr}
	}
	if sample == nil { // its warm-up has passed with empty inputs
		return nil
	}

	var failure error
	for _, inputs := range [][]oip.Tensor{sample, randomRow(sample, 0)} {
		outputs, err := m.probe(ctx)(inputs)
		if err == nil {
			err = checkNumbers(outputs)
		}
		if err == nil {
			return nil
		}
		failure = cmp.Or(failure, err)
	}
	return doubt{failure}
}

// tryPipeline sends zeros through a loaded ensemble, or else a photo if it takes a file.
func (m *model) tryPipeline(ctx context.Context) error {
	var requests []*oip.Request
	for _, size := range guesses {
		inputs, _ := zeros(m.metadata.Inputs, m.batched, size)
		requests = append(requests, &oip.Request{Inputs: inputs})
	}
	if in := requests[0].Inputs; len(in) == 1 && in[0].Datatype == oip.BYTES {
		var file strings.Builder
		_ = png.Encode(&file, image.NewGray(image.Rect(0, 0, 320, 240))) // cannot fail
		requests[1].Inputs[0] = oip.FromStrings(in[0].Name, in[0].Shape, file.String())
	}

	var failure error
	for _, r := range requests {
		if failure = m.tryRequest(ctx, r); failure == nil {
			return nil
		}
	}
	return doubt{failure}
}

func (m *model) tryRequest(ctx context.Context, r *oip.Request) error {
	j, err := m.job(r)
	if err != nil {
		return err
	}
	answer, _, err := m.infer(ctx, j)
	if err != nil {
		return err
	}
	defer answer.release()
	return checkNumbers(answer.outputs)
}
