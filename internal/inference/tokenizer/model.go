package tokenizer

import (
	"bytes"
	"cmp"
	"container/heap"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"unicode/utf8"
)

// model appends the token IDs of a word to ids.
type model func(ids []int32, word string) []int32

type modelFile struct {
	Type          string
	Vocab, Merges json.RawMessage
	UnkToken      *string `json:"unk_token"`
	UnkID         *int32  `json:"unk_id"`
	Prefix        string  `json:"continuing_subword_prefix"`
	Suffix        string  `json:"end_of_word_suffix"`
	MaxChars      int     `json:"max_input_chars_per_word"`
	Dropout       float64
	ByteFallback  bool `json:"byte_fallback"`
	FuseUnk       bool `json:"fuse_unk"`
	IgnoreMerges  bool `json:"ignore_merges"`
}

// maxValues limits the values in a list of a file.
const maxValues = 2 << 20

// unmarshalList parses a list or map of a bounded number of values. Empty text is an empty list.
func unmarshalList(text json.RawMessage, into any) error {
	if len(text) == 0 {
		return nil
	}
	if bytes.Count(text, []byte(",")) > maxValues {
		return fmt.Errorf("a list has more than %d values", maxValues)
	}
	return json.Unmarshal(text, into)
}

// kind returns the type of the model. Older files do not name it.
func (f *modelFile) kind() string {
	switch {
	case f.Type != "":
		return f.Type
	case f.Merges != nil:
		return "BPE"
	case bytes.HasPrefix(f.Vocab, []byte("[")):
		return "Unigram"
	case f.MaxChars > 0:
		return "WordPiece"
	}
	return ""
}

// build returns the model and its vocabulary.
func (f *modelFile) build() (m model, vocab map[string]int32, err error) {
	kind := f.kind()
	switch {
	case kind == "Unigram":
		return f.unigram()
	case kind != "WordPiece" && kind != "BPE":
		return nil, nil, unsupported("model", kind)
	}
	if err := unmarshalList(f.Vocab, &vocab); err != nil {
		return nil, nil, fmt.Errorf("vocab: %w", err)
	}
	unknown := int32(-1)
	if f.UnkToken != nil {
		var found bool
		if unknown, found = vocab[*f.UnkToken]; !found {
			return nil, nil, fmt.Errorf("the vocabulary lacks unk_token %.60q", *f.UnkToken)
		}
	}
	if kind == "BPE" {
		m, err = f.bpe(vocab, unknown)
	} else {
		m, err = f.wordPiece(vocab, unknown)
	}
	return m, vocab, err
}

// byteIDs returns the token of each byte, with which the model spells an unknown character. It returns nil if the model
// does not, or if the vocabulary has no such tokens.
func (f *modelFile) byteIDs(vocab map[string]int32) (ids []int32, err error) {
	if !f.ByteFallback {
		return nil, nil
	}
	for b := range 256 {
		id, known := vocab[fmt.Sprintf("<0x%02X>", b)]
		if !known {
			id = -1
		}
		ids = append(ids, id)
	}
	if slices.Max(ids) < 0 {
		return nil, nil
	}
	for b, id := range ids {
		if _, known := vocab[string(rune(b))]; id < 0 && (b >= utf8.RuneSelf || !known) {
			return nil, fmt.Errorf("byte_fallback: the vocabulary lacks the token of the byte %d", b)
		}
	}
	return ids, nil
}

// wordPiece returns a model that repeatedly takes the longest known prefix of a word.
func (f *modelFile) wordPiece(vocab map[string]int32, unknown int32) (model, error) {
	if unknown < 0 || f.MaxChars > maxPiece {
		return nil, fmt.Errorf("WordPiece needs unk_token, and max_input_chars_per_word of at most %d", maxPiece)
	}
	continuing := map[string]int32{}
	for piece, id := range vocab {
		if rest, ok := strings.CutPrefix(piece, f.Prefix); ok {
			continuing[rest] = id
		}
	}

	maxChars := f.MaxChars
	return func(ids []int32, word string) []int32 {
		if utf8.RuneCountInString(word) > maxChars {
			return append(ids, unknown)
		}
		start := len(ids)
		pieces := vocab
		for end := len(word); word != ""; {
			if end == 0 {
				return append(ids[:start], unknown)
			}
			id, found := pieces[word[:end]]
			if !found {
				_, size := utf8.DecodeLastRuneInString(word[:end])
				end -= size
				continue
			}
			ids = append(ids, id)
			word = word[end:]
			end = len(word)
			pieces = continuing
		}
		return ids
	}, nil
}

// unigram finds the segmentation with the highest sum of scores.
type unigram struct {
	vocab        map[string]int32
	scores       []float64
	longest      int // bytes
	unknown      int32
	unknownScore float64
	bytes        []int32 // see byteIDs
}

func (f *modelFile) unigram() (model, map[string]int32, error) {
	const unknownPenalty = 10
	var pieces []pair[float64]
	if err := unmarshalList(f.Vocab, &pieces); err != nil {
		return nil, nil, fmt.Errorf("vocab: %w", err)
	}
	if f.UnkID == nil && f.UnkToken != nil {
		f.UnkID = new(int32(slices.IndexFunc(pieces, func(p pair[float64]) bool { return p.token == *f.UnkToken })))
	}
	if f.UnkID == nil || *f.UnkID < 0 || int(*f.UnkID) >= len(pieces) {
		return nil, nil, errors.New("unk_id is not in the vocabulary")
	}

	u := &unigram{vocab: make(map[string]int32, len(pieces)), unknown: *f.UnkID, unknownScore: math.Inf(1)}
	for id, p := range pieces {
		if len(p.token) > maxPiece {
			return nil, nil, unsupported("long piece", p.token)
		}
		u.vocab[p.token] = int32(id)
		u.scores = append(u.scores, p.value)
		u.longest = max(u.longest, len(p.token))
		u.unknownScore = min(u.unknownScore, p.value-unknownPenalty)
	}
	var err error
	u.bytes, err = f.byteIDs(u.vocab)
	return u.encode, u.vocab, err
}

func (u *unigram) encode(ids []int32, word string) []int32 {
	// best[i] is the last piece of the best segmentation of word[:i].
	type piece struct {
		score    float64
		id, size int32
	}
	best := make([]piece, len(word)+1)
	offer := func(start, end int, id int32, score float64) {
		if score += best[start].score; best[end].size == 0 || score > best[end].score {
			best[end] = piece{score: score, id: id, size: int32(end - start)}
		}
	}
	for start := range word {
		_, first := utf8.DecodeRuneInString(word[start:])
		if _, known := u.vocab[word[start:start+first]]; !known {
			offer(start, start+first, u.unknown, u.unknownScore)
		}
		for end := start + first; end <= min(len(word), start+u.longest); end++ {
			if end < len(word) && !utf8.RuneStart(word[end]) {
				continue
			}
			if id, known := u.vocab[word[start:end]]; known {
				offer(start, end, id, u.scores[id])
			}
		}
	}

	start := len(ids)
	for end := len(word); end > 0; end -= int(best[end].size) {
		id := best[end].id
		if id == u.unknown && u.bytes != nil {
			for _, b := range slices.Backward([]byte(word[end-int(best[end].size) : end])) {
				ids = append(ids, u.bytes[b])
			}
			continue
		}
		repeatsUnknown := id == u.unknown && len(ids) > start && ids[len(ids)-1] == id
		if !repeatsUnknown {
			ids = append(ids, id)
		}
	}
	slices.Reverse(ids[start:])
	return ids
}

// merge joins two neighboring tokens. The lowest rank is applied first.
type merge struct {
	rank, id int32
	at       int // position of the left token in a word
}

type mergeQueue []merge

func (q *mergeQueue) Len() int      { return len(*q) }
func (q *mergeQueue) Swap(i, j int) { (*q)[i], (*q)[j] = (*q)[j], (*q)[i] }
func (q *mergeQueue) Push(m any)    { *q = append(*q, m.(merge)) }
func (q *mergeQueue) Less(i, j int) bool {
	a, b := (*q)[i], (*q)[j]
	return cmp.Or(cmp.Compare(a.rank, b.rank), cmp.Compare(a.at, b.at)) < 0
}

func (q *mergeQueue) Pop() any {
	last := (*q)[len(*q)-1]
	*q = (*q)[:len(*q)-1]
	return last
}

// mergeRule is a pair of tokens, written as "a b" or as ["a", "b"].
type mergeRule [2]string

func (r *mergeRule) UnmarshalJSON(text []byte) error {
	if text[0] == '[' {
		return json.Unmarshal(text, (*[2]string)(r))
	}
	err := json.Unmarshal(text, &r[0])
	r[0], r[1], _ = strings.Cut(r[0], " ")
	return err
}

type bpe struct {
	vocab      map[string]int32
	merges     map[[2]int32]merge
	unknown    int32 // negative if unknown characters are dropped
	wholeWords bool  // a word in the vocabulary needs no merges
	suffix     string
	bytes      []int32 // see byteIDs
}

func (f *modelFile) bpe(vocab map[string]int32, unknown int32) (model, error) {
	fallback, err := f.byteIDs(vocab)
	if err != nil {
		return nil, err
	}
	if f.Prefix != "" || f.Dropout != 0 || (f.FuseUnk && fallback == nil) {
		return nil, errors.New("BPE with dropout, fuse_unk or a subword prefix is not supported")
	}
	if f.ByteFallback && (fallback == nil || f.Suffix != "") {
		return nil, unsupported("option", "byte_fallback")
	}
	var rules []mergeRule
	if err := unmarshalList(f.Merges, &rules); err != nil {
		return nil, fmt.Errorf("merges: %w", err)
	}

	b := &bpe{
		vocab: vocab, merges: map[[2]int32]merge{}, unknown: unknown, wholeWords: f.IgnoreMerges, suffix: f.Suffix,
		bytes: fallback,
	}
	for rank, r := range rules {
		left, hasLeft := vocab[r[0]]
		right, hasRight := vocab[r[1]]
		id, hasBoth := vocab[r[0]+r[1]]
		if !hasLeft || !hasRight || !hasBoth {
			return nil, fmt.Errorf("the vocabulary lacks a token of the merge %.60q", r)
		}
		b.merges[[2]int32{left, right}] = merge{rank: int32(rank), id: id}
	}
	return b.encode, nil
}

// encode takes O(n log n) time for a word of n characters.
func (b *bpe) encode(ids []int32, word string) []int32 {
	if id, known := b.vocab[word]; known && b.wholeWords {
		return append(ids, id)
	}
	type link struct {
		id         int32
		prev, next int // next is len(list) for the last token, and for one that was merged away
	}
	list := make([]link, 0, len(word))
	add := func(id int32) {
		if id >= 0 {
			list = append(list, link{id: id, prev: len(list) - 1, next: len(list) + 1})
		}
	}
	for at, r := range word {
		piece := word[at : at+utf8.RuneLen(r)]
		if at+len(piece) == len(word) {
			piece += b.suffix
		}
		switch id, known := b.vocab[piece]; {
		case known:
			add(id)
		case b.bytes == nil:
			add(b.unknown)
		default:
			for _, one := range []byte(piece) {
				add(b.bytes[one])
			}
		}
	}

	mergeAt := func(at int) (merge, bool) {
		if at < 0 || list[at].next == len(list) {
			return merge{}, false
		}
		m, ok := b.merges[[2]int32{list[at].id, list[list[at].next].id}]
		m.at = at
		return m, ok
	}
	var queue mergeQueue
	offer := func(at int) {
		if m, ok := mergeAt(at); ok {
			heap.Push(&queue, m)
		}
	}
	for at := range list {
		offer(at)
	}
	for len(queue) > 0 {
		m := heap.Pop(&queue).(merge)
		if current, ok := mergeAt(m.at); !ok || current != m {
			continue
		}
		left := &list[m.at]
		right := &list[left.next]
		left.id = m.id
		left.next, right.next = right.next, len(list)
		if left.next < len(list) {
			list[left.next].prev = m.at
		}
		offer(left.prev)
		offer(m.at)
	}

	for at := 0; at < len(list); at = list[at].next {
		ids = append(ids, list[at].id)
	}
	return ids
}
