package task

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/tokenizer"
)

// classifyText returns the probabilities that the text-classification pipeline of transformers computes, in the format
// of vLLM.
type classifyText struct{}

func (classifyText) Name() string { return "classify_text" }

func (classifyText) About() About {
	return About{Title: "Text classes", Verb: "classify texts", Property: "rxvision_text_classes"}
}

func (t classifyText) Recognize(m *Model) (Handler, error) {
	h, err := m.textScores()
	if err != nil {
		return nil, err
	}
	classes := h.head.Width
	labels, err := orderedLabels(h.Config.Labels)
	if err != nil {
		return nil, err
	}
	if labels == nil {
		for i := range classes {
			labels = append(labels, fmt.Sprint("LABEL_", i))
		}
	}
	if len(labels) != classes {
		return nil, fmt.Errorf("config.json: id2label has %d entries, but the model has %d classes", len(labels), classes)
	}
	activation := activationOf(h.Config.Problem, classes, Softmax)
	m.describe(t, fmt.Sprintf("%d classes, activation %s", classes, activation))
	return &textClassifier{h, labels, activation}, nil
}

type classifyRequest struct {
	Model string       `json:"model"`
	Input list[string] `json:"input"`

	Activation    given `json:"use_activation"`
	Truncation    given `json:"truncate_prompt_tokens"`
	SpecialTokens given `json:"add_special_tokens"`
}

type classifyResponse struct {
	Object string      `json:"object"`
	Model  string      `json:"model"`
	Data   []textClass `json:"data"`
	Labels []string    `json:"labels"` // of all classes; vLLM has no such field
	Usage  usage       `json:"usage"`
}

type textClass struct {
	Index         int       `json:"index"` // of the text
	Label         string    `json:"label"` // of the best class
	Probabilities []float32 `json:"probs"`
	Classes       int       `json:"num_classes"`
}

type textClassifier struct {
	textHandler
	labels     []string
	activation Activation
}

func (c *textClassifier) Prepare(ctx context.Context, in *Input) (*Work, error) {
	var r classifyRequest
	if err := parse(in.Body, &r); err != nil {
		return nil, err
	}
	if err := refuse(map[string]given{
		"use_activation": r.Activation, "truncate_prompt_tokens": r.Truncation, "add_special_tokens": r.SpecialTokens,
	}); err != nil {
		return nil, err
	}

	return c.work(ctx, in, textPlan{
		field: "input", count: len(r.Input), maxTokens: c.MaxTokens, width: len(c.labels),
		encode: func(i int) (tokenizer.Sequence, error) {
			ids, err := c.Tokenizer.Encode(r.Input[i], c.MaxTokens)
			return tokenizer.Sequence{IDs: ids}, err
		},
		reduce: func(logits []float64) []float64 {
			c.activation.apply(logits)
			return logits
		},
		respond: func(results [][]float32, u usage) any {
			response := &classifyResponse{Object: "list", Model: r.Model, Labels: c.labels, Usage: u}
			for i, p := range results {
				response.Data = append(response.Data, textClass{i, c.labels[slices.Index(p, slices.Max(p))], p, len(p)})
			}
			return response
		},
	})
}

func (classifyText) Ask(q Question) any { return inputRequest{q.Model, q.Texts} }

func (classifyText) Show(q Question, response []byte) (heading []string, rows [][]string, err error) {
	var r classifyResponse
	isPartial := func(d textClass) bool { return len(d.Probabilities) != len(r.Labels) }
	if json.Unmarshal(response, &r) != nil || len(r.Data) != len(q.Texts) || slices.ContainsFunc(r.Data, isPartial) {
		return nil, nil, fmt.Errorf("expected the classes of %d texts", len(q.Texts))
	}
	for i, d := range r.Data {
		classes := make([]Class, len(r.Labels))
		for k, label := range r.Labels {
			classes[k] = Class{Label: label, Probability: float64(d.Probabilities[k])}
		}
		slices.SortStableFunc(classes, func(a, b Class) int { return cmp.Compare(b.Probability, a.Probability) })
		name := quoted(q.Texts[i])
		for _, c := range classes[:min(max(1, q.Top), len(classes))] {
			rows = append(rows, []string{name, c.Label, fmt.Sprintf("%.1f %%", 100*c.Probability)})
			name = ""
		}
	}
	return []string{"TEXT", "LABEL", "CONFIDENCE"}, rows, nil
}
