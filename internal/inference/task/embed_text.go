package task

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/text"
	"github.com/rxvision/rxvision/internal/inference/tokenizer"
)

// EmbeddingProperty is the property of a model that embeds texts.
const EmbeddingProperty = "rxvision_text_embedding"

// embedText returns the vectors that sentence-transformers computes, in the format of OpenAI.
type embedText struct{}

func (embedText) Name() string { return "embeddings" }

func (embedText) About() About {
	return About{Title: "Text embeddings", Verb: "embed texts", Property: EmbeddingProperty}
}

func (t embedText) Recognize(m *Model) (Handler, error) {
	if m.Read != nil && text.FamilyOf(m.Read) != "" {
		h, err := m.sharedSpace()
		if err != nil {
			return nil, err
		}
		embedder := text.Unchanged(h.head.Width)
		m.describe(t, embedder)
		return &textEmbedder{h, embedder}, nil
	}

	h, err := m.textOutput(true, tokensOutput, "token_embeddings")
	if err != nil {
		return nil, err
	}
	embedder, err := h.Embedder(h.head.Width)
	if err != nil {
		return nil, err
	}
	if embedder.Guessed {
		m.warnings = append(m.warnings, "texts are embedded with mean pooling and without normalization, because "+
			"modules.json is missing; if the model was trained otherwise, add the files of its sentence-transformers folder")
	}
	m.describe(t, embedder)
	return &textEmbedder{h, embedder}, nil
}

type embeddingRequest struct {
	Model      string          `json:"model"`
	Input      list[textOrIDs] `json:"input"`
	Encoding   string          `json:"encoding_format"` // float (the default) or base64
	Dimensions *int            `json:"dimensions"`
	PromptName string          `json:"prompt_name"` // as in sentence-transformers; not part of OpenAI's API
}

// textOrIDs is a text, or its token IDs if ids is not nil.
type textOrIDs struct {
	text string
	ids  []int32
}

func (in *textOrIDs) UnmarshalJSON(data []byte) error {
	if data[0] == '"' {
		return json.Unmarshal(data, &in.text)
	}
	in.ids = make([]int32, 0, bytes.Count(data, []byte(","))+1)
	hasNull := bytes.Contains(data, []byte("null")) // encoding/json reads it as token 0
	if hasNull || json.Unmarshal(data, &in.ids) != nil {
		return errors.New("input: expected a text, a list of token IDs, or a list of either")
	}
	return nil
}

type embeddingResponse[T any] struct {
	Object string         `json:"object"`
	Model  string         `json:"model"`
	Data   []embedding[T] `json:"data"`
	Usage  usage          `json:"usage"`
}

type embedding[T any] struct {
	Object    string `json:"object"`
	Index     int    `json:"index"`
	Embedding T      `json:"embedding"`
}

type textEmbedder struct {
	textHandler
	embedder *text.Embedder
}

func (e *textEmbedder) Prepare(ctx context.Context, in *Input) (*Work, error) {
	var r embeddingRequest
	if err := parse(in.Body, &r); err != nil {
		return nil, err
	}
	if !slices.Contains([]string{"", "float", "base64"}, r.Encoding) {
		return nil, invalid("encoding_format: expected float or base64, got %q", errtext.Clip(r.Encoding))
	}
	dimensions := 0
	if r.Dimensions != nil {
		dimensions = *r.Dimensions
		if dimensions < 1 || dimensions > e.embedder.Width {
			return nil, invalid("dimensions: expected 1 to %d, got %d", e.embedder.Width, dimensions)
		}
	}
	prompt, known := e.Prompts[r.PromptName]
	if r.PromptName == "" {
		prompt = e.DefaultPrompt
	} else if !known {
		return nil, invalid("prompt_name: expected one of %q, got %q",
			slices.Sorted(maps.Keys(e.Prompts)), errtext.Clip(r.PromptName))
	}

	return e.work(ctx, in, textPlan{
		field: "input", count: len(r.Input), maxTokens: prompt.MaxTokens, width: e.embedder.Width,
		encode: func(i int) (tokenizer.Sequence, error) {
			ids, err := e.encode(r.Input[i], prompt, r.PromptName != "")
			return tokenizer.Sequence{IDs: e.Pad(ids)}, err
		},
		reduce: func(tokens []float64) []float64 { return e.embedder.Embed(tokens, dimensions) },
		respond: func(vectors [][]float32, u usage) any {
			if r.Encoding == "base64" {
				return embeddings(r.Model, vectors, u, littleEndian)
			}
			return embeddings(r.Model, vectors, u, func(v []float32) []float32 { return v })
		},
	})
}

func (e *textEmbedder) encode(in textOrIDs, prompt text.Prompt, named bool) ([]int32, error) {
	switch {
	case in.ids == nil:
		return e.Tokenizer.Encode(prompt.Prefix+in.text, prompt.MaxTokens)
	case named && prompt.Prefix != "":
		return nil, errors.New("prompt_name does not apply to token IDs: send text instead")
	case len(in.ids) > prompt.MaxTokens || !e.Tokenizer.Owns(in.ids):
		return nil, fmt.Errorf("expected at most %d token IDs from this model's tokenizer, with its special tokens: "+
			"send text instead, in LangChain with check_embedding_ctx_length=False", prompt.MaxTokens)
	}
	return in.ids, nil
}

func embeddings[T any](model string, vectors [][]float32, u usage, convert func([]float32) T) *embeddingResponse[T] {
	r := &embeddingResponse[T]{Object: "list", Model: model, Usage: u}
	for i, v := range vectors {
		r.Data = append(r.Data, embedding[T]{Object: "embedding", Index: i, Embedding: convert(v)})
	}
	return r
}

// littleEndian returns the bytes of a vector, which JSON encodes as base64.
func littleEndian(vector []float32) []byte {
	data, _ := binary.Append(nil, binary.LittleEndian, vector) // cannot fail
	return data
}

func (embedText) Ask(q Question) any { return inputRequest{q.Model, q.Texts} }

// inputRequest is the request of the routes that take only texts.
type inputRequest struct {
	Model string   `json:"model"`
	Input []string `json:"input"`
}

func (embedText) Show(q Question, response []byte) (heading []string, rows [][]string, err error) {
	var r embeddingResponse[[]float32]
	if json.Unmarshal(response, &r) != nil || len(r.Data) != len(q.Texts) {
		return nil, nil, fmt.Errorf("expected %d embeddings", len(q.Texts))
	}
	for i, d := range r.Data {
		rows = append(rows, []string{quoted(q.Texts[i]), SummarizeVector(d.Embedding)})
	}
	return []string{"TEXT", "EMBEDDING"}, rows, nil
}

// SummarizeVector returns the first values of an embedding for a table.
func SummarizeVector(vector []float32) string {
	first := fmt.Sprintf("%.3f", vector[:min(len(vector), 4)])
	return fmt.Sprintf("%s … %d values; use --json to see all", first[1:len(first)-1], len(vector))
}
