package tokenizer

import (
	"regexp"
	"strings"
	"unicode"
	"unicode/utf8"
)

// splitter is a pre-tokenizer. It passes the words of a text to yield, and returns false as soon as yield does.
type splitter func(s string, yield func(string) bool) bool

// newSplitter returns a pre-tokenizer. ByteLevel must be the last, because repeating it would double a text each time.
func newSplitter(c component, last bool) (splitter, error) {
	switch {
	case c.Type == "BertPreTokenizer":
		return splitBert, nil
	case c.Type == "WhitespaceSplit":
		return splitSpaces, nil
	case c.Type == clipSplit:
		return splitCLIP, nil
	case c.Type == "ByteLevel" && last:
		return c.byteLevel, nil
	case c.Type != "Metaspace":
		return nil, unsupported("pre-tokenizer", c.Type)
	case utf8.RuneCountInString(c.Replacement) != 1:
		return nil, unsupported("replacement", c.Replacement)
	case c.PrependScheme != "" && c.PrependScheme != "always" && c.PrependScheme != "never":
		return nil, unsupported("prepend_scheme", c.PrependScheme)
	}
	return c.metaspace, nil
}

func splitSpaces(s string, yield func(string) bool) bool {
	for word := range strings.FieldsSeq(s) {
		if !yield(word) {
			return false
		}
	}
	return true
}

func isPunctuation(r rune) bool {
	if r <= unicode.MaxASCII {
		return unicode.IsPunct(r) || unicode.IsSymbol(r)
	}
	// The last two were punctuation in the library's version of Unicode.
	return unicode.IsPunct(r) && !isRecent(r) || r == 0x166D || r == 0x111C9
}

// splitBert splits at spaces, and makes each punctuation mark a word.
func splitBert(s string, yield func(string) bool) bool {
	return splitSpaces(s, func(word string) bool {
		for word != "" {
			n := strings.IndexFunc(word, isPunctuation)
			if n < 0 {
				n = len(word)
			} else if n == 0 {
				_, n = utf8.DecodeRuneInString(word)
			}
			if !yield(word[:n]) {
				return false
			}
			word = word[n:]
		}
		return true
	})
}

// clipSplit is our name for the pre-tokenizer of CLIP's class.
const clipSplit = "CLIP"

var clipWord = regexp.MustCompile(`'(?:s|t|re|ve|m|ll|d)|\pL+|\pN|[^\s\v\x{85}\pZ\pL\pN]+`)

// splitCLIP passes on contractions, runs of letters, single digits, and runs of other characters than spaces.
func splitCLIP(s string, yield func(string) bool) bool {
	for at := clipWord.FindStringIndex(s); at != nil; at = clipWord.FindStringIndex(s) {
		if !yield(s[at[0]:at[1]]) {
			return false
		}
		s = s[at[1]:]
	}
	return true
}

// metaspace replaces spaces with a marker, and starts a word at each marker.
func (c *component) metaspace(s string, yield func(string) bool) bool {
	marker := c.Replacement
	s = strings.ReplaceAll(s, " ", marker)
	if isSet(c.AddPrefixSpace) && c.PrependScheme != "never" && !strings.HasPrefix(s, marker) {
		s = marker + s
	}
	for isSet(c.Split) {
		i := strings.Index(s[1:], marker) + 1
		if i == 0 {
			break
		}
		if !yield(s[:i]) {
			return false
		}
		s = s[i:]
	}
	return yield(s)
}

// byteRunes holds the printable character that stands for each byte in GPT-2's vocabulary.
var byteRunes = func() (table [256]rune) {
	next := rune(256)
	for b := range table {
		table[b] = rune(b)
		if b == ' ' || !unicode.IsPrint(rune(b)) {
			table[b] = next
			next++
		}
	}
	return table
}()

func (c *component) byteLevel(s string, yield func(string) bool) bool {
	if isSet(c.AddPrefixSpace) && s[0] != ' ' {
		s = " " + s
	}
	var word []byte
	for s != "" {
		n := len(s)
		if isSet(c.UseRegex) {
			n = gpt2Word(s)
		}
		word = word[:0]
		for i := range n {
			word = utf8.AppendRune(word, byteRunes[s[i]])
		}
		if !yield(string(word)) {
			return false
		}
		s = s[n:]
	}
	return true
}

// gpt2Word returns the length of the first word of s. GPT-2 defines it with a lookahead, which package regexp lacks.
func gpt2Word(s string) int {
	for _, contraction := range []string{"'s", "'t", "'re", "'ve", "'m", "'ll", "'d"} {
		if strings.HasPrefix(s, contraction) {
			return len(contraction)
		}
	}
	other := func(r rune) bool { return !unicode.IsLetter(r) && !unicode.IsNumber(r) && !unicode.IsSpace(r) }
	body := strings.TrimPrefix(s, " ")
	for _, class := range []func(rune) bool{unicode.IsLetter, unicode.IsNumber, other} {
		if rest := strings.TrimLeftFunc(body, class); len(rest) < len(body) {
			return len(s) - len(rest)
		}
	}

	// A run of spaces leaves its last one for the next word.
	n := len(s) - len(strings.TrimLeftFunc(s, unicode.IsSpace))
	if _, last := utf8.DecodeLastRuneInString(s[:n]); n < len(s) && n > last {
		return n - last
	}
	return n
}
