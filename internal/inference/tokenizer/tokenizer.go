// Package tokenizer turns text into the token IDs that Hugging Face's libraries compute from a tokenizer.json.
// It implements WordPiece, Unigram and byte-level BPE, and refuses any component that it does not know.
package tokenizer

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// Limits that bound the time and memory for untrusted files and texts.
const (
	MaxFile = 64 << 20  // bytes of a tokenizer.json
	MaxText = 256 << 10 // bytes of a text

	maxPiece  = 256 // bytes of an added token, a piece or a replacement
	maxSteps  = 16  // components of a sequence, and special tokens around a text
	maxGrowth = 16  // factor by which normalization may lengthen a text; NFKD needs 11
)

// Tokenizer encodes texts. It is safe for concurrent use.
type Tokenizer struct {
	raw, normalized addedTokens // matched before and after normalization
	normalizers     []normalizer
	splitters       []splitter
	model           model
	single, pair    *frame // pair is nil if the file's template for pairs is not understood
	types           bool   // the model gets the type IDs of a pair
	size            int
	lastWord        int32 // see LastWordID
	pad             *int32
}

// component holds the fields of any normalizer, pre-tokenizer or post-processor.
type component struct {
	Type                                   string
	Normalizers, Pretokenizers, Processors []component

	CleanText    bool  `json:"clean_text"`
	Chinese      bool  `json:"handle_chinese_chars"`
	StripAccents *bool `json:"strip_accents"`
	Lowercase    bool
	Charsmap     []byte `json:"precompiled_charsmap"`
	Pattern      pattern
	Content      string
	StripLeft    bool `json:"strip_left"`
	StripRight   bool `json:"strip_right"`

	Replacement    string
	PrependScheme  string `json:"prepend_scheme"`
	AddPrefixSpace *bool  `json:"add_prefix_space"`
	UseRegex       *bool  `json:"use_regex"`
	Split          *bool

	Cls, Sep      pair[int32]
	Single, Pair  []struct{ SpecialToken, Sequence *templateItem }
	SpecialTokens map[string]struct{ IDs []int32 } `json:"special_tokens"`
}

type pattern struct{ String, Regex string }

type templateItem struct {
	ID     string
	TypeID int `json:"type_id"`
}

// pair is a JSON array of a token and a number.
type pair[T any] struct {
	token string
	value T
}

func (p *pair[T]) UnmarshalJSON(text []byte) error {
	return json.Unmarshal(text, &[2]any{&p.token, &p.value})
}

// flatten returns the components of c in order, without the sequences that hold them. c may be nil.
func (c *component) flatten() (all []component) {
	if c == nil {
		return nil
	}
	if c.Type != "Sequence" {
		return []component{*c}
	}
	for _, inner := range slices.Concat(c.Normalizers, c.Pretokenizers, c.Processors) {
		if all = append(all, inner.flatten()...); len(all) > maxSteps {
			break
		}
	}
	return all
}

// isSet returns the value of an option that is true by default.
func isSet(option *bool) bool { return option == nil || *option }

func unsupported(kind, name string) error {
	return fmt.Errorf("the %s %.60q is not supported", kind, name)
}

// steps holds the parts of a tokenizer that its class may replace.
type steps struct {
	normalizers, splitters, processors []component
	model                              modelFile
}

// Parse reads a tokenizer.json, and changes it as transformers does for the given configuration. The file's length for
// padding and truncation is ignored.
func Parse(text []byte, c Config) (*Tokenizer, error) {
	if len(text) > MaxFile {
		return nil, fmt.Errorf("larger than %d bytes", MaxFile)
	}
	var sections struct {
		Added         json.RawMessage `json:"added_tokens"`
		Normalizer    json.RawMessage
		PreTokenizer  json.RawMessage `json:"pre_tokenizer"`
		PostProcessor json.RawMessage `json:"post_processor"`
		Truncation    struct{ Direction string }
		Model         modelFile
	}
	if err := json.Unmarshal(text, &sections); err != nil {
		return nil, err
	}
	normalizers, err1 := parseComponents(sections.Normalizer)
	splitters, err2 := parseComponents(sections.PreTokenizer)
	processors, err3 := parseComponents(sections.PostProcessor)
	if err := errors.Join(err1, err2, err3, c.check(sections.Truncation.Direction)); err != nil {
		return nil, err
	}
	s := steps{normalizers, splitters, processors, sections.Model}
	class, err := c.class(&s)
	if err == nil {
		err = class.apply(&c, &s)
	}
	if err != nil {
		return nil, err
	}

	t := &Tokenizer{types: class.hasTypes(&c)}
	if err := t.addSteps(&s, c.Lowercase); err != nil {
		return nil, err
	}
	var vocab map[string]int32
	if t.model, vocab, err = s.model.build(); err != nil {
		return nil, err
	}
	for _, id := range vocab {
		t.size = max(t.size, int(id)+1)
	}
	t.lastWord = int32(t.size - 1)
	if err := t.addTokens(sections.Added, c.addedTokens(class, vocab), vocab); err != nil {
		return nil, err
	}
	if id, known := vocab[string(c.Pad)]; known {
		t.pad = &id
	}
	if class.frames != nil {
		return t, t.addClassFrames(class, &c, vocab)
	}
	return t, t.addFrames(s.processors)
}

func (t *Tokenizer) addSteps(s *steps, lowercase bool) error {
	if lowercase && !slices.ContainsFunc(s.normalizers, func(c component) bool { return c.Type == "Lowercase" }) {
		t.normalizers = append(t.normalizers, lower)
	}
	for _, c := range s.normalizers {
		n, err := newNormalizer(c)
		if err != nil {
			return err
		}
		t.normalizers = append(t.normalizers, n)
	}
	for i, c := range s.splitters {
		split, err := newSplitter(c, i == len(s.splitters)-1)
		if err != nil {
			return err
		}
		t.splitters = append(t.splitters, split)
	}
	return nil
}

func parseComponents(text json.RawMessage) ([]component, error) {
	const maxObjects = 4096 // an empty object takes hundreds of bytes once it is parsed
	if len(text) == 0 {
		return nil, nil
	}
	if strings.Count(string(text), ",") > maxObjects {
		return nil, fmt.Errorf("a component has more than %d values", maxObjects)
	}
	var c *component
	if err := json.Unmarshal(text, &c); err != nil {
		return nil, err
	}
	all := c.flatten()
	if len(all) > maxSteps {
		return nil, fmt.Errorf("a sequence has more than %d components", maxSteps)
	}
	return all, nil
}

// Encode returns at most limit token IDs, including the special tokens. It drops the end of a longer text. It fails if
// the text is not UTF-8 or is longer than MaxText, or if the limit leaves no room for it.
func (t *Tokenizer) Encode(text string, limit int) ([]int32, error) {
	room, err := t.single.room(limit)
	if err != nil {
		return nil, err
	}
	ids, err := t.tokens(text, room)
	if err != nil {
		return nil, err
	}
	return slices.Concat(t.single.before, ids, t.single.after), nil
}

// PadID returns the ID of the pad_token, and reports whether there is one.
func (t *Tokenizer) PadID() (int32, bool) {
	if t.pad == nil {
		return 0, false
	}
	return *t.pad, true
}

// LastWordID returns the highest ID that an ordinary text can get. It leaves out the special tokens that were added
// after the vocabulary, for which some published models have no embedding.
func (t *Tokenizer) LastWordID() int32 { return t.lastWord }

// A Sequence is the input of a model for a text or a pair of texts.
type Sequence struct {
	IDs  []int32
	Ones int // number of tokens at the end whose type ID is 1 instead of 0
}

// Pairs returns a function that encodes the pair of first and another text, in at most limit tokens. The longer text is
// cut first.
func (t *Tokenizer) Pairs(first string, limit int) (func(second string) (Sequence, error), error) {
	f := t.pair
	if f == nil {
		return nil, errors.New("the tokenizer's template for pairs must hold both texts, with type ID 0 before type ID 1")
	}
	room, err := f.room(limit)
	if err != nil {
		return nil, err
	}
	a, err := t.tokens(first, math.MaxInt)
	if err != nil {
		return nil, err
	}

	return func(second string) (Sequence, error) {
		b, err := t.tokens(second, max(room, len(a))) // enough to tell which text is longer
		keepA, keepB := share(len(a), len(b), room)
		s := Sequence{IDs: slices.Concat(f.before, a[:keepA], f.between, b[:keepB], f.after)}
		if f.typed && t.types {
			s.Ones = f.onesBetween + keepB + len(f.after)
		}
		return s, err
	}, nil
}

// share returns how many tokens to keep of two texts. If both are cut, the longer one gets the odd token, or else b.
func share(a, b, room int) (keepA, keepB int) {
	if a > b {
		keepB, keepA = share(b, a, room)
		return keepA, keepB
	}
	keepA = min(a, room/2)
	return keepA, min(b, room-keepA)
}

// Owns reports whether token IDs start and end with this tokenizer's special tokens, and are all in its vocabulary. A
// tokenizer without special tokens owns none, because nothing tells its IDs from those of another.
func (t *Tokenizer) Owns(ids []int32) bool {
	before, after := t.single.before, t.single.after
	special := len(before) + len(after)
	if special == 0 || len(ids) < special {
		return false
	}
	framed := slices.Equal(ids[:len(before)], before) && slices.Equal(ids[len(ids)-len(after):], after)
	return framed && slices.Min(ids) >= 0 && int(slices.Max(ids)) < t.size
}

// tokens returns the first token IDs of a text, without special tokens.
func (t *Tokenizer) tokens(text string, room int) ([]int32, error) {
	switch {
	case len(text) > MaxText:
		return nil, fmt.Errorf("the text has %d bytes, but the limit is %d: split it", len(text), MaxText)
	case !utf8.ValidString(text):
		return nil, errors.New("the text is not UTF-8")
	}

	var ids []int32
	var err error
	token := func(id int32) bool {
		ids = append(ids, id)
		return len(ids) < room
	}
	word := func(s string) bool {
		ids = t.model(ids, s)
		return len(ids) < room
	}
	for _, split := range slices.Backward(t.splitters) {
		next := word
		word = func(s string) bool { return s == "" || split(s, next) }
	}
	t.raw.split(text, token, func(s string) bool {
		s, err = t.normalize(s)
		return err == nil && t.normalized.split(s, token, word)
	})
	if err != nil {
		return nil, err
	}
	return ids[:min(room, len(ids))], nil
}

func (t *Tokenizer) normalize(s string) (string, error) {
	limit := maxGrowth * len(s)
	for _, n := range t.normalizers {
		if s = n(s); len(s) > limit {
			return "", fmt.Errorf("normalization makes the text more than %d times as long", maxGrowth)
		}
	}
	return s, nil
}

// addedToken is a token that is recognized before the text is split into words, such as [MASK].
type addedToken struct {
	ID                         int32
	Content                    string
	SingleWord                 bool `json:"single_word"`
	Lstrip, Rstrip, Normalized bool
	Special                    bool
}

type addedTokens struct {
	byContent map[string]addedToken
	lengths   [256][]int // of the tokens that start with a byte, ascending
}

// addTokens adds the tokens in a file's list, and those of others that the list lacks.
func (t *Tokenizer) addTokens(list json.RawMessage, others []addedToken, vocab map[string]int32) error {
	var all []addedToken
	if err := unmarshalList(list, &all); err != nil {
		return fmt.Errorf("added_tokens: %w", err)
	}
	t.raw.byContent = map[string]addedToken{}
	t.normalized.byContent = map[string]addedToken{}
	seen := map[string]bool{}
	for _, a := range append(all, others...) {
		if seen[a.Content] {
			continue
		}
		seen[a.Content] = true
		if id, known := vocab[a.Content]; known {
			a.ID = id
		}
		set, content := &t.raw, a.Content
		if a.Normalized && len(content) <= maxPiece {
			set = &t.normalized
			content, _ = t.normalize(content) // empty after an error
		}
		if a.SingleWord || content == "" || len(content) > maxPiece {
			return fmt.Errorf("added token %.60q: expected 1 to %d bytes, without single_word", a.Content, maxPiece)
		}

		set.byContent[content] = a
		lengths := &set.lengths[content[0]]
		if i, found := slices.BinarySearch(*lengths, len(content)); !found {
			*lengths = slices.Insert(*lengths, i, len(content))
		}
		t.size = max(t.size, int(a.ID)+1)
		if !a.Special {
			t.lastWord = max(t.lastWord, a.ID)
		}
	}
	return nil
}

// split passes the added tokens in s and the text between them to the two functions, until one returns false.
func (a *addedTokens) split(s string, token func(int32) bool, text func(string) bool) bool {
	for i := 0; i < len(s); i++ {
		found, n := a.longest(s[i:])
		if n == 0 {
			continue
		}
		before := s[:i]
		s = s[i+n:]
		i = -1
		if found.Lstrip {
			before = strings.TrimRightFunc(before, unicode.IsSpace)
		}
		if found.Rstrip {
			s = strings.TrimLeftFunc(s, unicode.IsSpace)
		}
		if before != "" && !text(before) || !token(found.ID) {
			return false
		}
	}
	return s == "" || text(s)
}

// longest returns the longest token at the start of s and its length, which is 0 if there is none.
func (a *addedTokens) longest(s string) (addedToken, int) {
	for _, n := range slices.Backward(a.lengths[s[0]]) {
		if found, ok := a.byContent[s[:min(n, len(s))]]; ok {
			return found, min(n, len(s))
		}
	}
	return addedToken{}, 0
}
