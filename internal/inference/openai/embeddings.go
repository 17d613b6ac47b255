package openai

import "github.com/rxvision/rxvision/internal/inference/task"

// EmbeddingProperty is the metadata property of an ONNX model that answers /v1/embeddings. It describes the vectors.
const EmbeddingProperty = task.EmbeddingProperty
