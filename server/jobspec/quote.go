package jobspec

import (
	"strings"

	"github.com/rxvision/rxvision/internal/errtext"
)

// known formats the valid values as a message suffix: `; known: a, b, c`.
func known(words []string) string {
	const limit = 100
	var shown []string
	for _, word := range words[:min(len(words), limit)] {
		shown = append(shown, errtext.ClipTo(word, maxQuoted))
	}
	if len(words) > limit {
		shown = append(shown, "…")
	}
	return "; known: " + strings.Join(shown, ", ")
}

// maxQuoted is the maximum number of bytes of user input quoted in a message.
const maxQuoted = 64

// quote returns s in double quotes, truncated to maxQuoted bytes.
func quote(s string) string {
	s = errtext.ClipTo(s, maxQuoted)
	var b strings.Builder
	b.WriteByte('"')
	for _, r := range s {
		switch {
		case r == '"' || r == '\\':
			b.WriteRune('\\')
			b.WriteRune(r)
		case r < ' ' || r == 0x7f || r == 0xfffd:
			b.WriteRune('�')
		default:
			b.WriteRune(r)
		}
	}
	b.WriteByte('"')
	return b.String()
}
