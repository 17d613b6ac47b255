package text

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/tokenizer"
)

// Inputs of a text model. Only the first is required.
const (
	IDsInput  = "input_ids"
	maskInput = "attention_mask"
	typeInput = "token_type_ids"
)

// paddingShare limits the padding in a run to this fraction of a full batch. More would cost more than another run.
const paddingShare = 16

// padTo is the multiple to which a request's last batch is padded, so that small requests can share a run.
const padTo = 4

// IsInput reports whether the named input of a model is one for texts.
func IsInput(name string) bool { return name == IDsInput || name == maskInput || name == typeInput }

// checkInputs checks the inputs for texts, and sets m.length if they may have a fixed length and do.
func (m *Model) checkInputs(mayBeFixed bool) error {
	for _, in := range m.inputs {
		want := []int64{-1, -1}
		if mayBeFixed && len(in.Shape) == 2 && in.Shape[1] > 0 && in.Shape[1] <= MaxTokens {
			want[1] = in.Shape[1]
			m.length = int(in.Shape[1])
		}
		integer := in.Datatype == oip.INT64 || in.Datatype == oip.INT32
		if !IsInput(in.Name) || !integer || !slices.Equal(in.Shape, want) {
			return fmt.Errorf("input %q: expected %s, %s or %s, as integers with two variable dimensions",
				errtext.Clip(in.Name), IDsInput, maskInput, typeInput)
		}
	}
	return nil
}

// Limits holds the size of a full batch. If Tokens is 0, each text runs alone, without padding.
type Limits struct {
	Tokens, Rows int
	AnyPadding   bool // another run would cost more than any padding
}

// A Batch holds the texts of a request that share a run.
type Batch struct {
	Texts   []tokenizer.Sequence
	Places  []int // the index of each text in the request
	Length  int   // tokens per text, with padding
	MaxRows int   // texts of this length in a full batch
}

// Plan divides texts into batches of similar length.
func (m *Model) Plan(texts []tokenizer.Sequence, l Limits) (batches []Batch) {
	places := make([]int, len(texts))
	for i := range places {
		places[i] = i
	}
	slices.SortStableFunc(places, func(a, b int) int { return len(texts[b].IDs) - len(texts[a].IDs) })
	sorted := make([]tokenizer.Sequence, len(texts))
	for i, from := range places {
		sorted[i] = texts[from]
	}

	for len(sorted) > 0 {
		b := m.nextBatch(sorted, l)
		count := len(b.Texts)
		b.Places = places[:count]
		batches = append(batches, b)
		sorted, places = sorted[count:], places[count:]
	}
	return batches
}

// nextBatch returns the first of the texts, which must be sorted by descending length.
func (m *Model) nextBatch(texts []tokenizer.Sequence, l Limits) Batch {
	length := len(texts[0].IDs)
	if l.Tokens == 0 {
		return Batch{Texts: texts[:1], Length: length, MaxRows: 1}
	}
	padded := max(length, min(m.MaxTokens, (length+padTo-1)/padTo*padTo))
	rows := max(1, min(l.Rows, l.Tokens/padded))
	count := 1
	for padding := 0; count < min(rows, len(texts)); count++ {
		padding += length - len(texts[count].IDs)
		if padding > l.Tokens/paddingShare && !l.AnyPadding {
			break
		}
	}
	if count == len(texts) && count < rows {
		length = padded
	}
	return Batch{Texts: texts[:count], Length: length, MaxRows: rows}
}

// Inputs returns the model's inputs for a batch.
func (m *Model) Inputs(b Batch) (inputs []oip.Tensor) {
	for _, in := range m.inputs {
		size := in.Datatype.Size()
		data := make([]byte, len(b.Texts)*b.Length*size)
		for row, text := range b.Texts {
			for i, id := range text.IDs {
				switch at := (row*b.Length + i) * size; {
				case in.Name == IDsInput:
					binary.LittleEndian.PutUint32(data[at:], uint32(id))
				case in.Name == maskInput || i >= len(text.IDs)-text.Ones:
					data[at] = 1
				}
			}
		}
		inputs = append(inputs, oip.Tensor{
			Name: in.Name, Datatype: in.Datatype, Shape: []int64{int64(len(b.Texts)), int64(b.Length)}, Data: data,
		})
	}
	return append(inputs, m.others...)
}

// A Probe runs the model once while it loads, and returns the named outputs in order.
type Probe func(inputs []oip.Tensor, outputs ...string) ([]oip.Tensor, error)

// A Head is an output with one vector per text, or one per token.
type Head struct {
	Output   string
	PerToken bool
	Width    int // values per vector
}

// AddHead runs the model to find the width of an output, and includes the output in CheckPadding.
func (m *Model) AddHead(probe Probe, output string, perToken bool) (Head, error) {
	h := Head{Output: output, PerToken: perToken}
	b, err := m.sample(0, "a")
	if err != nil {
		return h, err
	}
	outputs, err := probe(m.Inputs(b), output)
	if err != nil {
		return h, err
	}
	out := outputs[0]
	if len(out.Shape) > 0 {
		h.Width = int(out.Shape[len(out.Shape)-1])
	}
	if err := h.Each(out, b, func(int, []float64) error { return nil }); err != nil {
		return h, err
	}
	if !slices.Contains(m.heads, h) {
		m.heads = append(m.heads, h)
	}
	return h, nil
}

// Each calls visit with the place and the values of each text in a batch, without those of the padding.
func (h Head) Each(out oip.Tensor, b Batch, visit func(place int, values []float64) error) error {
	want := []int64{int64(len(b.Texts)), int64(h.Width)}
	if h.PerToken {
		want = slices.Insert(want, 1, int64(b.Length))
	}
	if !slices.Equal(out.Shape, want) || len(out.Data) == 0 {
		return fmt.Errorf("output %q: expected shape %v, got %v", h.Output, want, out.Shape)
	}

	size := len(out.Data) / len(b.Texts)
	want[0] = 1
	for i, text := range b.Texts {
		row := oip.Tensor{Name: out.Name, Datatype: out.Datatype, Shape: want, Data: out.Data[i*size:][:size]}
		values, err := row.Floats()
		if err != nil {
			return err
		}
		if h.PerToken {
			values = values[:len(text.IDs)*h.Width]
		}
		if err := visit(b.Places[i], values); err != nil {
			return err
		}
	}
	return nil
}

// sample returns a batch of texts with some padding after the longest.
func (m *Model) sample(padding int, texts ...string) (b Batch, err error) {
	for i, text := range texts {
		ids, err := m.Tokenizer.Encode(text, m.MaxTokens)
		if err != nil {
			return b, err
		}
		if len(ids) == 0 { // the tokenizer drops unknown letters, and adds no tokens of its own
			ids = []int32{0}
		}
		ids = m.Pad(ids)
		b.Texts = append(b.Texts, tokenizer.Sequence{IDs: ids})
		b.Places = append(b.Places, i)
		b.Length = max(b.Length, len(ids), min(m.MaxTokens, len(ids)+padding))
	}
	return b, nil
}

// CheckVocabulary returns an error if the model cannot take its tokenizer's last word.
func (m *Model) CheckVocabulary(probe Probe) error {
	b, err := m.sample(0, "a")
	if err != nil || len(m.heads) == 0 {
		return err
	}
	ids, last := b.Texts[0].IDs, m.Tokenizer.LastWordID()
	ids[min(1, len(ids)-1)] = last

	if _, err := probe(m.Inputs(b), m.heads[0].Output); err != nil {
		return fmt.Errorf("its tokenizer has the token ID %d, which the model refuses: use the model's own tokenizer, "+
			"or call resize_token_embeddings before the export (%w)", last, err)
	}
	return nil
}

// CheckPadding returns an error if padding or another text moves a text's values by more than a share of their length.
func (m *Model) CheckPadding(probe Probe, share float64) error {
	texts := []string{"a cat", "Prices rose by 12% in May, the bank said on Friday."}
	for _, h := range m.heads {
		together, err := m.try(probe, h, padTo, texts...)
		if err != nil {
			return err
		}
		for i, text := range texts {
			alone, err := m.try(probe, h, 0, text)
			if err != nil {
				return err
			}
			var distance, length float64
			for j, v := range alone[0] {
				distance = math.Hypot(distance, v-together[i][j])
				length = math.Hypot(length, v)
			}
			if !(distance <= share*length) {
				return errors.New("padding or another text changes a text's values")
			}
		}
	}
	return nil
}

// try returns the values of texts that share a run.
func (m *Model) try(probe Probe, h Head, padding int, texts ...string) (all [][]float64, err error) {
	b, err := m.sample(padding, texts...)
	if err != nil {
		return nil, err
	}
	out, err := probe(m.Inputs(b), h.Output)
	if err != nil {
		return nil, err
	}
	err = h.Each(out[0], b, func(_ int, values []float64) error {
		all = append(all, values)
		return nil
	})
	return all, err
}
