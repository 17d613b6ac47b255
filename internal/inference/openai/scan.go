package openai

import (
	"bytes"
	"encoding/json"
)

// members calls visit with the key of each member of the JSON object b, and with the position of its value. It neither
// allocates nor validates, because it runs for every token. It stops at anything unexpected.
func members(b []byte, visit func(key []byte, start, end int)) {
	i := skipSpace(b, 0)
	for separator := byte('{'); i < len(b) && b[i] == separator; separator = ',' {
		keyStart := skipSpace(b, i+1)
		keyEnd := skipValue(b, keyStart)
		colon := skipSpace(b, keyEnd)
		if keyEnd-keyStart < 2 || colon == len(b) || b[colon] != ':' {
			return
		}
		start := skipSpace(b, colon+1)
		end := skipValue(b, start)
		if end == start {
			return
		}
		visit(b[keyStart+1:keyEnd-1], start, end)
		i = skipSpace(b, end)
	}
}

// member returns the value of a key in the JSON object b, or nil if it is absent or null.
func member(b []byte, name string) (value []byte) {
	members(b, func(key []byte, start, end int) {
		if string(key) == name && b[start] != 'n' {
			value = b[start:end]
		}
	})
	return value
}

// elements calls visit with each element of the JSON list b, until that returns false.
func elements(b []byte, visit func(element []byte) bool) {
	i := 0
	for separator := byte('['); i < len(b) && b[i] == separator; separator = ',' {
		start := skipSpace(b, i+1)
		end := skipValue(b, start)
		if end <= start || !visit(b[start:end]) {
			return
		}
		i = skipSpace(b, end)
	}
}

func skipSpace(b []byte, i int) int {
	for i < len(b) && b[i] <= ' ' {
		i++
	}
	return i
}

// skipValue returns the end of the JSON value that starts at i.
func skipValue(b []byte, i int) int {
	for depth := 0; i < len(b); i++ {
		switch b[i] {
		case '"':
			for i++; i < len(b) && b[i] != '"'; i++ {
				if b[i] == '\\' {
					i++
				}
			}
			if depth == 0 {
				return min(i+1, len(b))
			}
		case '{', '[':
			depth++
		case '}', ']':
			if depth--; depth <= 0 {
				return i + 1 + depth // a number or a literal ends before the bracket
			}
		case ',', ' ', '\n', '\r', '\t':
			if depth == 0 {
				return i
			}
		}
	}
	return len(b)
}

// marshal encodes a value that consists of maps, slices, strings, numbers and valid JSON.
func marshal(v any) []byte {
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false)
	_ = e.Encode(v) // cannot fail for such values
	return bytes.TrimSuffix(b.Bytes(), []byte("\n"))
}
