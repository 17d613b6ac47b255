// Package errtext prepares user input for error messages: it shortens long values and suggests corrections for typos.
package errtext

import (
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/agext/levenshtein"
)

// maxBytes is the default limit on the length of a value quoted in an error message.
const maxBytes = 200

// Clip shortens s to 200 bytes, as ClipTo does.
func Clip(s string) string { return ClipTo(s, maxBytes) }

// ClipTo returns s if it has at most n bytes. Otherwise it cuts s to at most n bytes, without splitting a character,
// and appends an ellipsis.
func ClipTo(s string, n int) string {
	if len(s) <= n {
		return s
	}
	floor := max(0, n-utf8.UTFMax+1)
	for n > floor && !utf8.RuneStart(s[n]) {
		n--
	}
	return s[:n] + "…"
}

// Nearest returns the entry of known that is closest to word, and the Levenshtein distance between the two. The first
// entry wins a tie. Nearest ignores case and compares only the first 200 bytes. Its cost is bounded, so it may
// ignore the end of a very long list. It returns "" if known is empty.
func Nearest(word string, known []string) (nearest string, edits int) {
	word = strings.ToLower(Clip(word))
	budget := 1_000_000 // pairs of bytes
	for i, k := range known {
		other := strings.ToLower(Clip(k))
		budget -= len(word) * len(other)
		if budget < 0 {
			break
		}
		if d := levenshtein.Distance(word, other, nil); i == 0 || d < edits {
			nearest = k
			edits = d
		}
	}
	return nearest, edits
}

// DidYouMean returns `; did you mean "x"?` if word looks like a typo of the known word x, and "" otherwise. A typo
// changes at most two characters or a third of the word, whichever is more.
func DidYouMean(word string, known []string) string {
	nearest, edits := Nearest(word, known)
	if nearest == "" || edits > max(2, min(len(word), maxBytes)/3) {
		return ""
	}
	return fmt.Sprintf("; did you mean %q?", Clip(nearest))
}

// Count returns a number with a noun that forms its plural with "s", such as "1 file" or "2 files".
func Count(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}

// Names formats the first few of a list of names, for an error about a name that is not among them.
func Names(all []string) string {
	const limit = 5
	switch {
	case len(all) == 0:
		return "none"
	case len(all) > limit:
		return fmt.Sprintf("%q and %d more", all[:limit], len(all)-limit)
	}
	return fmt.Sprintf("%q", all)
}
