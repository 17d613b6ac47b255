package openai

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
)

// EmbeddingProperty is the metadata property of an ONNX model that answers /v1/embeddings. It describes the vectors.
const EmbeddingProperty = "rxvision_text_embedding"

// MaxEmbeddingInputs is the number of texts that a request may hold, as at OpenAI.
const MaxEmbeddingInputs = 2048

// EmbeddingRequest is the body of POST /v1/embeddings.
type EmbeddingRequest struct {
	Model          string          `json:"model"`
	Input          EmbeddingInputs `json:"input"`
	EncodingFormat string          `json:"encoding_format"` // float (the default) or base64
	Dimensions     *int            `json:"dimensions"`
	PromptName     string          `json:"prompt_name"` // as in sentence-transformers; not part of OpenAI's API
}

// EmbeddingInput is a text, or its token IDs if Tokens is not nil.
type EmbeddingInput struct {
	Text   string
	Tokens []int32
}

// EmbeddingInputs is a text, a list of token IDs, or a list of either.
type EmbeddingInputs []EmbeddingInput

// UnmarshalJSON fails for more than MaxEmbeddingInputs, before it allocates them.
func (in *EmbeddingInputs) UnmarshalJSON(text []byte) error {
	*in = nil
	d := json.NewDecoder(bytes.NewReader(text))
	if inner := bytes.TrimSpace(text[1:]); text[0] == '[' && bytes.ContainsAny(inner[:1], `"[]`) {
		_, _ = d.Token() // the opening bracket
	}
	for d.More() {
		var item json.RawMessage
		var one EmbeddingInput
		err := d.Decode(&item)
		isText := bytes.HasPrefix(item, []byte(`"`))
		if isText {
			err = json.Unmarshal(item, &one.Text)
		} else if err == nil {
			err = json.Unmarshal(item, &one.Tokens)
		}
		hasNull := !isText && bytes.Contains(item, []byte("null")) // encoding/json reads it as token 0
		if err != nil || hasNull || len(*in) == MaxEmbeddingInputs {
			return fmt.Errorf("input: expected a text, a list of token IDs, or a list of up to %d of them",
				MaxEmbeddingInputs)
		}
		*in = append(*in, one)
	}
	return nil
}

// EmbeddingResponse answers an EmbeddingRequest.
type EmbeddingResponse struct {
	Object string      `json:"object"`
	Model  string      `json:"model"`
	Data   []Embedding `json:"data"`
	Usage  struct {
		PromptTokens int `json:"prompt_tokens"`
		TotalTokens  int `json:"total_tokens"`
	} `json:"usage"`
}

// Embedding is the vector of one input.
type Embedding struct {
	Object    string `json:"object"`
	Index     int    `json:"index"`
	Embedding any    `json:"embedding"` // numbers, or base64 of little-endian float32
}

// Response returns the response with one vector per input, for a total number of tokens.
func (r *EmbeddingRequest) Response(vectors [][]float32, tokens int) *EmbeddingResponse {
	response := &EmbeddingResponse{Object: "list", Model: r.Model}
	response.Usage.PromptTokens = tokens
	response.Usage.TotalTokens = tokens
	for i, v := range vectors {
		e := Embedding{Object: "embedding", Index: i, Embedding: v}
		if r.EncodingFormat == "base64" {
			e.Embedding, _ = binary.Append(nil, binary.LittleEndian, v) // cannot fail; JSON encodes bytes as base64
		}
		response.Data = append(response.Data, e)
	}
	return response
}
