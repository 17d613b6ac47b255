package openai

import (
	"encoding/json"
	"testing"
)

func TestEmbeddingInputsRefuseNull(t *testing.T) {
	for text, valid := range map[string]bool{
		`null`: false, `[null]`: false, `[1, null]`: false, `[[1], [null]]`: false, `["a", null]`: false,
		`"null"`: true, `["null"]`: true, `[0]`: true, `[[0], [1]]`: true,
	} {
		t.Run(text, func(t *testing.T) {
			var in EmbeddingInputs
			if err := json.Unmarshal([]byte(text), &in); (err == nil) != valid {
				t.Errorf("got %v and error %v, want valid = %t", in, err, valid)
			}
		})
	}
}
