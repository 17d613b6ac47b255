package infercmd

import (
	"fmt"
	"strings"
	"testing"
)

func TestPrintEvents(t *testing.T) {
	const word = `data: {"choices":[{"delta":{"content":"a\u001b\n"}}]}` + "\n\n"
	for end, want := range map[string]string{
		"data: [DONE]": "a\n<nil>", `data: {"error":{"message":"full"}}`: "a\nfull", "": "a\nthe answer broke off",
	} {
		var out strings.Builder
		err := printEvents(&out, strings.NewReader(word+end))
		if got := fmt.Sprint(out.String(), err); got != want {
			t.Errorf("%q: got %q, want %q", end, got, want)
		}
	}
}
