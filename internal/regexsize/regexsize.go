// Package regexsize estimates what an untrusted regular expression costs, without compiling it.
package regexsize

import (
	"errors"
	"regexp"
	"regexp/syntax"
)

// ErrWideFold is returned for a pattern whose cost Of cannot estimate cheaply.
var ErrWideFold = errors.New("with (?i), a range must end at a literal character below U+0530")

var wideFold = regexp.MustCompile(`(?s)\(\?[a-zA-Z]*i.*\[.*-([^\x00-\x{52f}]|\\x\{)`)

// Of counts the operators and characters of a pattern, with x{3} written out as xxx. The memory of the compiled pattern
// and its time for each matched byte grow with that number. The error is ErrWideFold, or that of regexp.Compile.
func Of(pattern string) (int, error) {
	if wideFold.MatchString(pattern) {
		return 0, ErrWideFold
	}
	re, err := syntax.Parse(pattern, syntax.Perl)
	if err != nil {
		return 0, err
	}
	return expandedSize(re), nil
}

func expandedSize(re *syntax.Regexp) int {
	size := 1 + len(re.Rune)
	for _, sub := range re.Sub {
		size += expandedSize(sub)
	}
	if re.Op == syntax.OpRepeat {
		size *= max(re.Min, re.Max, 1)
	}
	return size
}
