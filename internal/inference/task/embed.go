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
var embeddingOutputs = []string{"image_embeds", "pooler_output", "embedding", "embeddings", "features"}

// embed returns the embedding of a photo. Of an output with one vector per token, it takes the first.
type embed struct{}

func (embed) Name() string { return "embed" }

func (embed) Traits(*Postprocess) Traits { return Traits{Unlabeled: true} }

func (t embed) fromHub(c *HubModel, _ int, outputs []oip.TensorMetadata) *Postprocess {
	switch {
	case c.HasSuffix("Dinov2Model", "Dinov2WithRegistersModel") && findOutput(outputs, tokensOutput) != nil:
		return &Postprocess{Task: t.Name(), Output: tokensOutput} // pooler_output is the first token
	case c.headless() || c.HasSuffix("Model", "ModelWithProjection"):
		return &Postprocess{Task: t.Name()}
	}
	return nil
}

func (embed) suggested(s *PhotoSettings, outputs []oip.TensorMetadata) bool {
	embeds := findOutput(outputs, embeddingOutputs...) != nil || findOutput(outputs, tokensOutput) != nil
	return embeds && len(s.Labels) == 0 && findOutput(outputs, scoreOutputs...) == nil
}

func (t embed) Recognize(m *Model) (Handler, error) {
	if !m.takesPhotosFor(t) {
		return nil, ErrUnsuited
	}
	err := m.chooseOutput(2, embeddingOutputs, checkEmbedding)
	return photoEmbedder{output: m.Photo.Output}, err
}

// encode returns the output "embedding" FP32 [size].
func (embed) encode(r *Result) []oip.Tensor {
	return []oip.Tensor{oip.FromFloat32("embedding", []int64{int64(len(r.Embedding))}, r.Embedding)}
}

func (embed) decode(outputs map[string]*oip.Tensor) (Result, bool) {
	if outputs["embedding"] == nil {
		return Result{}, false
	}
	values, err := outputs["embedding"].Floats()
	vector, finite := float32s(values)
	return Result{Embedding: vector}, err == nil && finite
}

func checkEmbedding(shape []int64) error {
	if len(shape) != 0 && len(shape) != 3 && !isVector(shape) {
		return fmt.Errorf("expected shape [N, size] or [N, tokens, size], got %v", shape)
	}
	return nil
}

type photoEmbedder struct{ output string }

func (e photoEmbedder) Prepare(_ context.Context, in *Input) (*Work, error) {
	return photoWork(&in.Photo, []string{e.output}, func(outputs []rowValues) (Result, error) {
		shape, values := outputs[0].shape, outputs[0].values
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
