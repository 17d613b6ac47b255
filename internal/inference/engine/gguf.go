package engine

import (
	"bufio"
	"encoding/binary"
	"errors"
	"io"
	"strings"
)

const (
	maxGGUFHeader = 64 * mib // a large vocabulary takes 15 MiB
	maxGGUFKeys   = 4096
	maxGGUFText   = 256 // the rest of a string is skipped

	ggufString = 8
	ggufArray  = 9
)

// ggufWidths holds the bytes of each type of value that has a fixed size.
var ggufWidths = [...]int{0: 1, 1: 1, 2: 2, 3: 2, 4: 4, 5: 4, 6: 4, 7: 1, 10: 8, 11: 8, 12: 8}

var errGGUF = errors.New("not a whole GGUF file of version 2 or 3")

type ggufValue struct {
	text   string
	number float64 // an unsigned integer, or the mean of an array of them
	length float64 // of an array
}

// ggufHeader holds the metadata of a file. Keys lack the architecture's prefix, such as "llama.".
type ggufHeader map[string]ggufValue

// A ggufReader returns zeros after its first error.
type ggufReader struct {
	in  *bufio.Reader
	err error
}

func readGGUF(from io.Reader) (ggufHeader, error) {
	r := ggufReader{in: bufio.NewReader(io.LimitReader(from, maxGGUFHeader))}
	isGGUF := string(r.next(4)) == "GGUF"
	version := r.integer(4)
	r.integer(8) // tensors
	keys := r.integer(8)
	r.expect(isGGUF && (version == 2 || version == 3))
	r.expect(keys <= maxGGUFKeys)

	all := ggufHeader{}
	for ; keys > 0 && r.err == nil; keys-- {
		key := r.text()
		all[key] = r.value(r.integer(4))
	}
	if errors.Is(r.err, io.EOF) {
		return nil, errGGUF
	}
	header := ggufHeader{}
	for key, value := range all {
		header[strings.TrimPrefix(key, all["general.architecture"].text+".")] = value
	}
	return header, r.err
}

func (r *ggufReader) expect(ok bool) {
	if !ok && r.err == nil {
		r.err = errGGUF
	}
}

// next returns n bytes, which are valid until the next call.
func (r *ggufReader) next(n int) (data []byte) {
	if r.err == nil {
		data, r.err = r.in.Peek(n)
		r.skip(n)
	}
	return data
}

func (r *ggufReader) skip(n int) {
	if r.err == nil {
		_, r.err = r.in.Discard(n)
	}
}

func (r *ggufReader) integer(width int) uint64 {
	var b [8]byte
	copy(b[:], r.next(width))
	return binary.LittleEndian.Uint64(b[:])
}

func (r *ggufReader) text() string {
	n := int(min(r.integer(8), maxGGUFHeader))
	text := string(r.next(min(n, maxGGUFText)))
	r.skip(n - len(text))
	return text
}

func (r *ggufReader) value(kind uint64) (v ggufValue) {
	switch {
	case kind == ggufString:
		v.text = r.text()
	case kind == ggufArray:
		element := r.integer(4)
		r.expect(element != ggufArray)
		for n := r.integer(8); n > 0 && r.err == nil; n-- {
			v.number += r.value(element).number
			v.length++
		}
		v.number /= max(v.length, 1)
	case kind < uint64(len(ggufWidths)):
		v.number = float64(r.integer(ggufWidths[kind]))
	default:
		r.expect(false)
	}
	return v
}

// cachedPerToken returns how many keys and values a token adds to the cache. That is too many for sliding windows.
func (h ggufHeader) cachedPerToken() (keys, values float64) {
	or := func(key string, otherwise float64) float64 {
		if v, found := h[key]; found {
			return v.number
		}
		return otherwise
	}
	heads := h["attention.head_count"].number
	size := h["embedding_length"].number / max(heads, 1)
	layers := h["block_count"].number / max(h["full_attention_interval"].number, 1)
	all := layers * or("attention.head_count_kv", heads)
	return all * or("attention.key_length", size), all * or("attention.value_length", size)
}

// recurrentState returns the bytes that a conversation takes in layers such as Mamba's and RWKV's.
func (h ggufHeader) recurrentState() float64 {
	ssm := h["ssm.inner_size"].number * (h["ssm.state_size"].number + h["ssm.conv_kernel"].number)
	return 4 * h["block_count"].number * (ssm + h["embedding_length"].number*h["wkv.head_size"].number)
}

func (h ggufHeader) isEncoder() bool {
	causal, isStated := h["attention.causal"]
	return h["pooling_type"].number > 0 || (isStated && causal.number == 0)
}
