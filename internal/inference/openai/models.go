package openai

import "github.com/rxvision/rxvision/internal/inference/oip"

// Model is an entry of the list of models.
type Model struct {
	ID      string `json:"id"`
	Object  string `json:"object"`
	Created int64  `json:"created"` // Unix seconds; 0 if unknown
	OwnedBy string `json:"owned_by"`
}

// NewModel returns the entry of a model.
func NewModel(id string, created int64) *Model {
	return &Model{ID: id, Object: "model", Created: created, OwnedBy: "rxvision"}
}

// ModelList is the response to GET /v1/models. KServe's clients read "models", and OpenAI's read "data".
type ModelList struct {
	oip.ModelList
	Object string   `json:"object"`
	Data   []*Model `json:"data"`
}

// NewModelList returns an empty list.
func NewModelList() *ModelList {
	return &ModelList{oip.ModelList{Models: []string{}}, "list", []*Model{}}
}

// Add lists a model for KServe's clients. Unless entry is nil, it also lists the model for OpenAI's.
func (l *ModelList) Add(name string, entry *Model) {
	l.Models = append(l.Models, name)
	if entry != nil {
		l.Data = append(l.Data, entry)
	}
}
