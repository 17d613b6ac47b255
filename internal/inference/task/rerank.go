package task

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"

	"github.com/rxvision/rxvision/internal/inference/text"
	"github.com/rxvision/rxvision/internal/inference/tokenizer"
)

// rerank sorts documents by the score that a CrossEncoder gives each together with a query. Its format is that of
// Cohere, Jina and llama-server.
type rerank struct{}

func (rerank) Name() string { return "rerank" }

func (rerank) About() About {
	return About{Title: "Reranking", Verb: "rerank documents", Property: "rxvision_text_rerank", HasQuery: true}
}

func (t rerank) Recognize(m *Model) (Handler, error) {
	h, err := m.textScores()
	if err != nil {
		return nil, err
	}
	if h.head.Width != 1 {
		return nil, fmt.Errorf("%w: it returns %d scores instead of one", ErrUnsuited, h.head.Width)
	}
	class := cmp.Or(h.Sentence.Activation, h.Config.CrossEncoder.Activation, h.Config.OldActivation, "torch.nn.Sigmoid")
	activate, err := text.Activation(class)
	_, pairErr := h.Tokenizer.Pairs("", h.MaxTokens)
	if err := errors.Join(err, pairErr, h.CheckCrossEncoder()); err != nil {
		return nil, err
	}
	m.describe(t, "scores from "+class)
	return &reranker{h, activate}, nil
}

type rerankRequest struct {
	Model           string         `json:"model"`
	Query           *string        `json:"query"`
	Documents       list[document] `json:"documents"`
	TopN            int            `json:"top_n"` // 0 means all
	ReturnDocuments bool           `json:"return_documents"`

	MaxTokens given `json:"max_tokens_per_doc"`
	MaxChunks given `json:"max_chunks_per_doc"`
	Fields    given `json:"rank_fields"`
}

// document is a text. A request may also hold it as a plain string.
type document struct {
	Text string `json:"text"`
}

func (d *document) UnmarshalJSON(data []byte) error {
	if data[0] == '"' {
		return json.Unmarshal(data, &d.Text)
	}
	var object struct{ Text *string }
	if json.Unmarshal(data, &object) != nil || object.Text == nil {
		return errors.New(`documents: expected texts, or objects with the key "text"`)
	}
	d.Text = *object.Text
	return nil
}

type rerankResponse struct {
	Object  string    `json:"object"`
	Model   string    `json:"model"`
	Results []ranking `json:"results"` // best first
	Usage   usage     `json:"usage"`
}

type ranking struct {
	Index    int       `json:"index"`
	Score    float32   `json:"relevance_score"`
	Document *document `json:"document,omitempty"`
}

type reranker struct {
	textHandler
	activate func(float64) float64
}

func (h *reranker) Prepare(ctx context.Context, in *Input) (*Work, error) {
	var r rerankRequest
	if err := parse(in.Body, &r); err != nil {
		return nil, err
	}
	if err := r.check(); err != nil {
		return nil, err
	}
	if r.ReturnDocuments {
		if err := in.Reserve(ParseFactor * len(in.Body)); err != nil {
			return nil, err
		}
	}
	pair, err := h.Tokenizer.Pairs(h.DefaultPrompt.Prefix+*r.Query, h.MaxTokens)
	if err != nil {
		return nil, invalid("query: %v", err)
	}

	return h.work(ctx, in, textPlan{
		field: "documents", count: len(r.Documents), maxTokens: h.MaxTokens, width: 1,
		encode:  func(i int) (tokenizer.Sequence, error) { return pair(r.Documents[i].Text) },
		reduce:  func(logit []float64) []float64 { return []float64{h.activate(logit[0])} },
		respond: r.respond,
	})
}

func (r *rerankRequest) check() error {
	switch {
	case r.Query == nil:
		return invalid("query: expected a text")
	case r.TopN < 0:
		return invalid("top_n: expected 1 or more, got %d", r.TopN)
	}
	return refuse(map[string]given{
		"max_tokens_per_doc": r.MaxTokens, "max_chunks_per_doc": r.MaxChunks, "rank_fields": r.Fields,
	})
}

func (r *rerankRequest) respond(scores [][]float32, u usage) any {
	results := make([]ranking, len(scores))
	for i, score := range scores {
		results[i] = ranking{Index: i, Score: score[0]}
		if r.ReturnDocuments {
			results[i].Document = &r.Documents[i]
		}
	}
	slices.SortStableFunc(results, func(a, b ranking) int { return cmp.Compare(b.Score, a.Score) })
	if r.TopN > 0 {
		results = results[:min(r.TopN, len(results))]
	}
	return &rerankResponse{Object: "list", Model: r.Model, Results: results, Usage: u}
}

func (rerank) Ask(q Question) any {
	return struct {
		Model     string   `json:"model"`
		Query     string   `json:"query"`
		Documents []string `json:"documents"`
		TopN      int      `json:"top_n,omitempty"`
	}{q.Model, q.Query, q.Texts, q.Top}
}

func (rerank) Show(q Question, response []byte) (heading []string, rows [][]string, err error) {
	var r rerankResponse
	isForeign := func(one ranking) bool { return one.Index < 0 || one.Index >= len(q.Texts) }
	if json.Unmarshal(response, &r) != nil || len(r.Results) == 0 || slices.ContainsFunc(r.Results, isForeign) {
		return nil, nil, errors.New("expected the scores of the texts")
	}
	for _, one := range r.Results {
		rows = append(rows, []string{quoted(q.Texts[one.Index]), strconv.Itoa(one.Index), fmt.Sprintf("%.4f", one.Score)})
	}
	return []string{"TEXT", "INDEX", "SCORE"}, rows, nil
}
