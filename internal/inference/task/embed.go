package task

import (
	"context"
	"errors"
	"fmt"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// tokensOutput is the conventional name of an output [N, tokens, size].
const tokensOutput = "last_hidden_state"

// embeddingOutputs lists the conventional names of an output [N, size], in order of preference.
var embeddingOutputs = []string{PhotoEmbeds, "pooler_output", "embedding", "embeddings", "features"}

// embed returns the embedding of a photo. Of an output with one vector per token, it takes the first.
type embed struct{}

func (embed) Name() string { return "embed" }

func (embed) Traits(*Postprocess) Traits { return Traits{Unlabeled: true, Undrawable: true} }

func (t embed) fromHub(c *HubModel, _ int, outputs []oip.TensorMetadata) *Postprocess {
	isDINO := c.HasSuffix("Dinov2Model", "Dinov2WithRegistersModel", "DINOv3ViTModel")
	switch {
	case isDINO && findOutput(outputs, tokensOutput) != nil:
		return &Postprocess{Task: t.Name(), Output: tokensOutput} // pooler_output is the first token
	case c.headless() || c.HasSuffix("Model", "ModelWithProjection") || c.hasSharedSpace():
		return &Postprocess{Task: t.Name()}
	}
	return nil
}

func (embed) suggested(s *PhotoSettings, outputs []oip.TensorMetadata) bool {
	embeds := findOutput(outputs, embeddingOutputs...) != nil || findOutput(outputs, tokensOutput) != nil
	return embeds && len(s.Labels) == 0 && findOutput(outputs, scoreOutputs...) == nil
}

func (t embed) Recognize(m *Model) (Handler, error) {
	if m.takesPhotosFor(zeroShot{}) {
		return photoEmbedder{output: PhotoEmbeds}, nil
	}
	if !m.takesPhotosFor(t) {
		return nil, ErrUnsuited
	}
	err := m.chooseOutput(2, embeddingOutputs, checkEmbedding)
	return photoEmbedder{output: m.Photo.Output}, err
}

func checkEmbedding(shape []int64) error {
	if len(shape) != 0 && len(shape) != 3 && !isVector(shape) {
		return fmt.Errorf("expected shape [N, size] or [N, tokens, size], got %v", shape)
	}
	return nil
}

type photoEmbedder struct{ output string }

func (e photoEmbedder) Prepare(_ context.Context, in *Input) (*Work, error) {
	return photoWork(&in.Photo, []string{e.output}, func(outputs []oip.Tensor) (Result, error) {
		shape := outputs[0].Shape
		values, err := outputs[0].Floats()
		if err != nil {
			return Result{}, err
		}
		if len(shape) == 3 && len(values) > 0 {
			values = values[:shape[2]]
		}
		vector, finite := float32s(values)
		if !finite {
			return Result{}, errors.New("expected finite numbers")
		}
		return Result{Embedding: vector}, checkEmbedding(shape)
	}), nil
}
