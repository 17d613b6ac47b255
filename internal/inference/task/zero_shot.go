package task

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/text"
	"github.com/rxvision/rxvision/internal/inference/tokenizer"
	"github.com/rxvision/rxvision/internal/lru"
)

// Outputs of a model that embeds photos and texts in one space.
const (
	// PhotoEmbeds is the embedding of each photo. It does not depend on the texts.
	PhotoEmbeds = "image_embeds"
	textEmbeds  = "text_embeds"
	photoLogits = "logits_per_image"
)

const (
	defaultTemplate = "This is a photo of {}." // as in the pipeline of transformers
	maxCachedBytes  = 16 << 20                 // of the embeddings of labels, per model
)

// zeroShotActivations maps the model types of supported models to their activation.
var zeroShotActivations = map[string]Activation{"clip": Softmax, "siglip": Sigmoid}

// zeroShot returns the probabilities of labels that a request names, as the pipeline of transformers does.
type zeroShot struct{ unadvertised }

func (zeroShot) Name() string { return "zero-shot" }

func (zeroShot) Traits(*Postprocess) Traits {
	return Traits{
		AlsoAnswers: []string{Classify}, Options: []string{optionLabels, optionTemplate, optionThreshold, optionTopK},
	}
}

func (t zeroShot) fromHub(c *HubModel, _ int, outputs []oip.TensorMetadata) *Postprocess {
	if activation := zeroShotActivations[c.Type]; activation != "" && findOutput(outputs, photoLogits) != nil {
		return &Postprocess{Task: t.Name(), Activation: activation}
	}
	return nil
}

func (t zeroShot) Recognize(m *Model) (Handler, error) {
	if !m.takesPhotosFor(t) {
		return nil, ErrUnsuited
	}
	for _, name := range []string{PhotoEmbeds, textEmbeds, photoLogits} {
		if findOutput(m.Metadata.Outputs, name) == nil {
			return nil, fmt.Errorf("the task %s needs the outputs %s, %s and %s, got %s",
				t.Name(), PhotoEmbeds, textEmbeds, photoLogits, describeOutputs(m.Metadata.Outputs))
		}
	}
	s := m.Photo
	s.Output = PhotoEmbeds
	if s.Activation != Softmax && s.Activation != Sigmoid {
		return nil, errors.New("set --activation to softmax, as for CLIP, or to sigmoid, as for SigLIP")
	}
	z := &labelMatcher{
		PhotoSettings: s, cache: lru.New[string, []float64](maxCachedBytes), pending: map[string]chan struct{}{},
	}
	if m.Probe == nil {
		return z, nil // only the settings are being checked
	}

	var err error
	if z.texts, err = m.sharedSpace(); err != nil {
		return nil, fmt.Errorf("%v", err) //nolint:errorlint // it is no ErrUnsuited for this task
	}
	if err := z.calibrate(m.Probe); err != nil {
		return nil, err
	}
	if len(s.Labels) > 0 {
		_, err = z.encode(s.Labels, s.Template)
	}
	return z, err
}

// A labelMatcher compares photos with labels. It embeds each label once, and then runs the model with a short
// placeholder instead of any text.
type labelMatcher struct {
	*PhotoSettings
	texts       textHandler
	scale, bias float64 // from the cosine of two embeddings to their logit

	mu      sync.Mutex
	cache   lru.Cache[string, []float64] // unit vectors, by label.key
	pending map[string]chan struct{}     // labels that a request is embedding; closed when that request ends
}

// calibrate finds the scale and the bias, which are weights of the model, by fitting a line to some of its logits.
func (z *labelMatcher) calibrate(probe text.Probe) error {
	labels, err := z.encode([]string{"a black square", "a cat on a sofa", "prices that rose in May"}, "")
	if err != nil {
		return err
	}
	batch := z.texts.Plan(column(labels, label.sequence), sharedSpaceBatches)[0]
	outputs, err := probe(z.texts.Inputs(batch), PhotoEmbeds, textEmbeds, photoLogits)
	if err != nil {
		return fmt.Errorf("one photo with several texts fails; export it with a variable number of each: %w", err)
	}
	photo, err1 := outputs[0].Floats()
	vectors, err2 := outputs[1].Floats()
	logits, err3 := outputs[2].Floats()
	n := len(labels)
	if errors.Join(err1, err2, err3) != nil || len(photo) == 0 || len(vectors) != n*len(photo) || len(logits) != n {
		return fmt.Errorf("expected embeddings of one size and a logit for each text, got shapes %v, %v and %v",
			outputs[0].Shape, outputs[1].Shape, outputs[2].Shape)
	}

	var cosines []float64
	for vector := range slices.Chunk(vectors, len(photo)) {
		cosines = append(cosines, dot(text.Normalize(photo), text.Normalize(vector)))
	}
	low, high := slices.Index(cosines, slices.Min(cosines)), slices.Index(cosines, slices.Max(cosines))
	if low < 0 {
		return errNotFinite
	}
	z.scale = (logits[high] - logits[low]) / (cosines[high] - cosines[low])
	z.bias = logits[low] - z.scale*cosines[low]
	for i, cosine := range cosines {
		const tolerance = 0.05 // of a logit, with room for half precision
		if !(math.Abs(z.scale*cosine+z.bias-logits[i]) < tolerance) {
			return fmt.Errorf("%s does not follow from the cosine of %s and %s", photoLogits, PhotoEmbeds, textEmbeds)
		}
	}
	return nil
}

func dot(a, b []float64) (sum float64) {
	for i, v := range a {
		sum += v * b[i]
	}
	return sum
}

// A label is the text for one class.
type label struct {
	ids    []int32
	key    string    // the IDs as a text
	vector []float64 // nil until it is embedded
}

func (l label) sequence() tokenizer.Sequence { return tokenizer.Sequence{IDs: l.ids} }

// encode tokenizes labels, and refuses those that the model cannot tell apart.
func (z *labelMatcher) encode(names []string, template string) ([]label, error) {
	if len(names) > maxListLength {
		return nil, invalid("%s: expected up to %d, got %d", optionLabels, maxListLength, len(names))
	}
	const maxText = 4 << 10 // bytes; far more than any model reads
	labels := make([]label, len(names))
	first := map[string]string{}
	for i, name := range names {
		sentence := strings.Replace(cmp.Or(template, defaultTemplate), "{}", name, 1)
		ids, err := z.texts.Tokenizer.Encode(errtext.ClipTo(sentence, maxText), z.texts.MaxTokens+1)
		if err != nil || len(ids) > z.texts.MaxTokens || len(sentence) > maxText {
			return nil, invalid("label %d: with its template, it must be UTF-8 of at most %d tokens", i, z.texts.MaxTokens)
		}
		labels[i] = label{ids: z.texts.Pad(ids), key: fmt.Sprint(ids)}
		if other, seen := first[labels[i].key]; seen {
			return nil, invalid("the model's tokenizer makes the labels %q and %q equal: spell out the difference in words",
				errtext.Clip(other), errtext.Clip(name))
		}
		first[labels[i].key] = name
	}
	return labels, nil
}

// claim sets the vectors of cached labels, and returns the others. The caller must embed those, and then call release.
// While another request embeds any of the labels, claim waits.
func (z *labelMatcher) claim(ctx context.Context, labels []label) (missing []*label, release func(), err error) {
	for {
		var busy chan struct{}
		missing = nil
		z.mu.Lock()
		for i := range labels {
			l := &labels[i]
			if l.vector == nil {
				l.vector = z.cache.Get(l.key)
			}
			if l.vector == nil {
				missing = append(missing, l)
				busy = cmp.Or(busy, z.pending[l.key])
			}
		}
		if busy == nil {
			break
		}
		z.mu.Unlock()
		select {
		case <-busy:
		case <-ctx.Done():
			return nil, nil, context.Cause(ctx)
		}
	}
	defer z.mu.Unlock()

	done := make(chan struct{})
	for _, l := range missing {
		z.pending[l.key] = done
	}
	return missing, func() {
		z.mu.Lock()
		defer z.mu.Unlock()
		for _, l := range missing {
			delete(z.pending, l.key)
		}
		close(done)
	}, nil
}

func (z *labelMatcher) Prepare(ctx context.Context, in *Input) (*Work, error) {
	p := &in.Photo
	names := p.Options.Labels
	if names == nil {
		names = z.Labels
	}
	if len(names) == 0 {
		return nil, invalid("the model has no labels of its own: add the option %s, such as %[1]s=a cat,a dog", optionLabels)
	}
	labels, err := z.encode(names, p.Options.Template)
	if err != nil {
		return nil, err
	}
	missing, release, err := z.claim(ctx, labels)
	if err != nil {
		return nil, err
	}

	var photo []float64
	w := photoWork(p, []string{PhotoEmbeds}, func(outputs []oip.Tensor) (_ Result, err error) {
		if photo, err = outputs[0].Floats(); err == nil && len(photo) != z.texts.head.Width {
			err = fmt.Errorf("expected %d values, got shape %v", z.texts.head.Width, outputs[0].Shape)
		}
		return Result{}, cmp.Or(err, checkFinite(photo))
	})
	w.Close = release
	texts := column(missing, (*label).sequence)
	w.Runs = append(w.Runs, z.texts.runs(texts, sharedSpaceBatches, func(place int, values []float64) error {
		if err := checkFinite(values); err != nil {
			return err
		}
		missing[place].vector = text.Normalize(values)
		z.mu.Lock()
		defer z.mu.Unlock()
		const overhead = 256 // bytes
		z.cache.Put(missing[place].key, values, int64(8*len(values)+len(missing[place].key)+overhead))
		return nil
	})...)

	w.Answer = func() Answer {
		text.Normalize(photo)
		logits := column(labels, func(l label) float64 { return z.scale*dot(photo, l.vector) + z.bias })
		c := classifier{&PhotoSettings{Postprocess: z.Postprocess, Labels: names}}
		p.Options.TopK = cmp.Or(p.Options.TopK, len(names))
		classes, _ := c.classify(logits, p.Options) // cannot fail: all values are finite
		return Answer{Photo: Result{Classes: classes}}
	}
	return w, nil
}

func checkFinite(values []float64) error {
	if _, finite := float32s(values); !finite {
		return errNotFinite
	}
	return nil
}
