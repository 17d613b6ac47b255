package tokenizer

import (
	"bytes"
	"encoding/binary"
	"errors"
	"regexp"
	"strings"
	"unicode"

	"github.com/apparentlymart/go-textseg/v15/textseg"
	"golang.org/x/text/unicode/norm"
)

// normalizer rewrites a text before it is split.
type normalizer func(string) string

// Patterns of the normalizer Replace.
const (
	plainSpaces = " {2,}"
	anySpaces   = `\s{2,}|[\n\r\t]`

	asciiPunctuation = "[!-/:-@\\[-`{-~]"
)

// patterns holds the translations of the supported patterns. Others may mean something else in Go.
var patterns = map[string]*regexp.Regexp{
	plainSpaces: regexp.MustCompile(plainSpaces), asciiPunctuation: regexp.MustCompile(asciiPunctuation),
	anySpaces: regexp.MustCompile(`[\s\v\x{85}\p{Z}]{2,}|[\n\r\t]`),
}

func newNormalizer(c component) (normalizer, error) {
	switch c.Type {
	case "BertNormalizer":
		return c.bert, nil
	case "Lowercase":
		return lower, nil
	case "NFC", "NFD", "NFKC", "NFKD":
		forms := map[string]norm.Form{"NFC": norm.NFC, "NFD": norm.NFD, "NFKC": norm.NFKC, "NFKD": norm.NFKD}
		return forms[c.Type].String, nil
	case "Strip":
		return c.strip, nil
	case "StripAccents":
		return func(s string) string { return without(s, isMark) }, nil
	case "Precompiled":
		return newCharsmap(c.Charsmap)
	case "Replace":
		switch {
		case len(c.Content) > maxGrowth:
			return nil, unsupported("replacement", c.Content)
		case c.Pattern.String != "":
			return func(s string) string { return strings.ReplaceAll(s, c.Pattern.String, c.Content) }, nil
		case patterns[c.Pattern.Regex] != nil:
			return func(s string) string { return patterns[c.Pattern.Regex].ReplaceAllLiteralString(s, c.Content) }, nil
		}
		return nil, unsupported("pattern", c.Pattern.Regex)
	}
	return nil, unsupported("normalizer", c.Type)
}

// lower maps each character to lower case, regardless of its neighbors.
func lower(s string) string { return strings.ToLower(strings.ReplaceAll(s, "İ", "i\u0307")) }

func (c *component) strip(s string) string {
	if c.StripLeft {
		s = strings.TrimLeftFunc(s, unicode.IsSpace)
	}
	if c.StripRight {
		s = strings.TrimRightFunc(s, unicode.IsSpace)
	}
	return s
}

// chinese holds the characters that BERT treats as words. The library starts one range at 2B920, not at 2B820.
var chinese = &unicode.RangeTable{
	R16: []unicode.Range16{{0x3400, 0x4DBF, 1}, {0x4E00, 0x9FFF, 1}, {0xF900, 0xFAFF, 1}},
	R32: []unicode.Range32{{0x20000, 0x2A6DF, 1}, {0x2A700, 0x2B81F, 1}, {0x2B920, 0x2CEAF, 1}, {0x2F800, 0x2FA1F, 1}},
}

func isControl(r rune) bool {
	if r == '\t' || r == '\n' || r == '\r' {
		return false
	}
	return r == unicode.ReplacementChar || unicode.In(r, unicode.Cc, unicode.Cf, unicode.Co) && !isRecent(r)
}

func isAccent(r rune) bool {
	// U+1734 was a nonspacing mark in the library's version of Unicode.
	return r > unicode.MaxASCII && unicode.Is(unicode.Mn, r) && !isRecent(r) || r == 0x1734
}

func isMark(r rune) bool { return unicode.IsMark(r) && !isRecent(r) }

func without(s string, drop func(rune) bool) string {
	return strings.Map(func(r rune) rune {
		if drop(r) {
			return -1
		}
		return r
	}, s)
}

func (c *component) bert(s string) string {
	var b strings.Builder
	b.Grow(len(s))
	for _, r := range s {
		switch {
		case ' ' <= r && r <= '~':
			b.WriteRune(r)
		case c.CleanText && isControl(r):
		case c.CleanText && unicode.IsSpace(r):
			b.WriteByte(' ')
		case c.Chinese && unicode.Is(chinese, r):
			b.WriteString(" " + string(r) + " ")
		default:
			b.WriteRune(r)
		}
	}
	s = b.String()

	if c.StripAccents == nil && c.Lowercase || c.StripAccents != nil && *c.StripAccents {
		s = without(norm.NFD.String(s), isAccent)
	}
	if c.Lowercase {
		s = lower(s)
	}
	return s
}

// charsmap is SentencePiece's table of replacements: a double-array trie whose values are offsets into a list of
// strings, each ended by a zero byte.
type charsmap struct{ trie, replacements []byte }

func newCharsmap(data []byte) (normalizer, error) {
	if len(data) < 4 || int64(binary.LittleEndian.Uint32(data)) > int64(len(data)-4) {
		return nil, errors.New("precompiled_charsmap is cut off")
	}
	end := 4 + int(binary.LittleEndian.Uint32(data))
	m := charsmap{trie: data[4:end], replacements: data[end:]}
	for r := range bytes.SplitSeq(m.replacements, []byte{0}) {
		if len(r) > maxPiece {
			return nil, unsupported("replacement", string(r))
		}
	}
	return m.normalize, nil
}

func (m charsmap) unit(i uint32) uint32 {
	if int64(i) >= int64(len(m.trie)/4) {
		return 0
	}
	return binary.LittleEndian.Uint32(m.trie[4*int(i):])
}

// find returns the replacement for the shortest prefix of key that has one.
func (m charsmap) find(key []byte) ([]byte, bool) {
	const (
		leafBit  = 1 << 8
		wideBit  = 1 << 9 // the offset is in units of 256
		valueBit = 1 << 31
	)
	offset := func(unit uint32) uint32 { return unit >> 10 << (unit & wideBit >> 6) }

	at := offset(m.unit(0))
	for _, c := range key {
		at ^= uint32(c)
		unit := m.unit(at)
		if c == 0 || unit&(valueBit|0xFF) != uint32(c) {
			break
		}
		at ^= offset(unit)
		if unit&leafBit != 0 {
			start := min(int(m.unit(at)&^valueBit), len(m.replacements))
			found, _, _ := bytes.Cut(m.replacements[start:], []byte{0})
			return found, true
		}
	}
	return nil, false
}

// normalize replaces short grapheme clusters as a whole, and others character by character, as the library does.
func (m charsmap) normalize(s string) string {
	const maxCluster = 5 // bytes
	out := make([]byte, 0, len(s))
	for rest := []byte(s); len(rest) > 0; {
		n, _, _ := textseg.ScanGraphemeClusters(rest, true) // cannot fail
		cluster := rest[:max(1, n)]
		rest = rest[len(cluster):]
		if found, ok := m.find(cluster); ok && len(cluster) <= maxCluster {
			out = append(out, found...)
			continue
		}
		for _, r := range string(cluster) {
			char := []byte(string(r))
			if found, ok := m.find(char); ok {
				char = found
			}
			if out = append(out, char...); len(out) > maxGrowth*len(s) {
				return string(out) // the caller refuses it
			}
		}
	}
	return string(out)
}
