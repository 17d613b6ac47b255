package text

import (
	"fmt"
	"testing"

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
