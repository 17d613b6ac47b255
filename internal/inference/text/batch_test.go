package text

import (
	"errors"
	"fmt"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/tokenizer"
)

func TestBatchesHaveLittlePadding(t *testing.T) {
	var texts []tokenizer.Sequence
	for _, length := range []int{5, 201, 200, 61, 55, 51, 50, 9} {
		texts = append(texts, tokenizer.Sequence{IDs: make([]int32, length)})
	}
	got := ""
	for _, b := range (&Model{MaxTokens: 256}).Plan(texts, Limits{Tokens: 256, Rows: 32}) {
		got += fmt.Sprintf("%vx%d ", b.Places, b.Length)
	}
	if want := "[1]x201 [2]x200 [3 4 5]x61 [6]x50 [7 0]x12 "; got != want {
		t.Errorf("got batches %s, want %s", got, want)
	}
}

func TestVocabularyWithoutLatinLetters(t *testing.T) {
	words, err := tokenizer.Parse([]byte(`{"model":{"type":"BPE","vocab":{"0":0,"1":1}}}`), tokenizer.Config{})
	if err != nil {
		t.Fatal(err)
	}
	m := &Model{Tokenizer: words, MaxTokens: 8, heads: []Head{{}}}
	refusal := errors.New("index out of range")
	err = m.CheckVocabulary(func([]oip.Tensor, ...string) ([]oip.Tensor, error) { return nil, refusal })
	if !errors.Is(err, refusal) {
		t.Errorf("got %v, want the model's refusal", err)
	}
}
