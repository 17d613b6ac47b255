package canary

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// incidental lists the members of an answer that may differ between versions that compute the same.
var incidental = []any{"model", "id", "created", "usage"}

// DiffJSON is like Diff for two answers in JSON, whose members have the same order.
func DiffJSON(incumbent, canary []byte) string {
	a, b := json.NewDecoder(bytes.NewReader(incumbent)), json.NewDecoder(bytes.NewReader(canary))
	var previous json.Token
	for depth := 0; ; {
		want, err := a.Token()
		got, err2 := b.Token()
		if err != nil || err2 != nil {
			return "an answer is not JSON"
		}
		if d := diffTokens(previous, want, got); d != "" {
			return fmt.Sprintf("%s before byte %d", d, a.InputOffset())
		}
		previous = want

		switch want {
		case json.Delim('{'), json.Delim('['):
			depth++
		case json.Delim('}'), json.Delim(']'):
			depth--
		}
		if depth == 0 {
			return ""
		}
		if depth == 1 && slices.Contains(incidental, any(want)) {
			_, _ = a.Decode(new(json.RawMessage)), b.Decode(new(json.RawMessage)) // an error shows in the next token
		}
	}
}

func diffTokens(previous, want, got json.Token) string {
	x, isNumber := want.(float64)
	y, isAlsoNumber := got.(float64)
	if want == got || (isNumber && isAlsoNumber && near(x, y)) {
		return ""
	}
	if a, b := vectorOf(want), vectorOf(got); previous == "embedding" && a.Data != nil && len(a.Data) == len(b.Data) {
		return diffValues(a, b)
	}
	return errtext.Clip(fmt.Sprint(got)) + " instead of " + errtext.Clip(fmt.Sprint(want))
}

// vectorOf decodes an embedding in base64. The result has no data for other tokens.
func vectorOf(token json.Token) oip.Tensor {
	text, _ := token.(string)
	data, err := base64.StdEncoding.DecodeString(text)
	if err != nil || len(data) == 0 || len(data)%4 != 0 {
		data = nil
	}
	return oip.Tensor{Datatype: oip.FP32, Data: data}
}
