package cluster

import (
	"strconv"
	"strings"
	"unicode"
)

// Printable replaces each control character in s with its Go escape sequence, such as \n or \x1b. Job IDs, job names
// and allocation names may contain control characters, so they must pass through Printable or %q before they become
// part of a message, a table, a label or an environment variable. The result is for display and cannot be reversed.
func Printable(s string) string {
	if !strings.ContainsFunc(s, unicode.IsControl) {
		return s
	}
	var b strings.Builder
	for _, r := range s {
		if unicode.IsControl(r) {
			b.WriteString(strings.Trim(strconv.QuoteRune(r), "'"))
		} else {
			b.WriteRune(r)
		}
	}
	return b.String()
}
