package tokenizer

import (
	"errors"
	"fmt"
	"slices"
)

// frame holds the special tokens around a text, or around and between the texts of a pair.
type frame struct {
	before, between, after []int32

	typed       bool // the second text and the tokens after it have type ID 1
	onesBetween int  // so have this many tokens at the end of between
}

// room returns how many of limit tokens are left for text.
func (f *frame) room(limit int) (int, error) {
	room := limit - len(f.before) - len(f.between) - len(f.after)
	if room < 1 {
		return 0, fmt.Errorf("a limit of %d tokens leaves no room for text", limit)
	}
	return room, nil
}

// framing returns the frames of one family of models, given its first and its last special token.
type framing func(first, last []int32) (single, pair *frame)

func bertFrames(first, last []int32) (single, pair *frame) {
	return &frame{before: first, after: last}, &frame{before: first, between: last, after: last, typed: true}
}

func robertaFrames(first, last []int32) (single, pair *frame) {
	return &frame{before: first, after: last}, &frame{before: first, between: slices.Repeat(last, 2), after: last}
}

func t5Frames(_, last []int32) (single, pair *frame) {
	return &frame{after: last}, &frame{between: last, after: last}
}

// addFrames applies the post-processors of a file.
func (t *Tokenizer) addFrames(processors []component) error {
	processors = slices.DeleteFunc(processors, func(c component) bool { return c.Type == "ByteLevel" }) // only offsets
	if len(processors) == 0 {
		t.single, t.pair = bertFrames(nil, nil)
		return nil
	}
	if len(processors) > 1 {
		return unsupported("second post-processor", processors[1].Type)
	}

	switch c := processors[0]; c.Type {
	case "BertProcessing":
		t.single, t.pair = bertFrames([]int32{c.Cls.value}, []int32{c.Sep.value})
	case "RobertaProcessing":
		t.single, t.pair = robertaFrames([]int32{c.Cls.value}, []int32{c.Sep.value})
	case "TemplateProcessing":
		t.single = c.template(c.Single, "A")
		t.pair = c.template(c.Pair, "A", "B")
		if t.single == nil {
			return errors.New("the template must hold the text once, a few special tokens, and only type ID 0")
		}
	default:
		return unsupported("post-processor", c.Type)
	}
	return nil
}

// template returns the frame of a template with the named texts, or nil if no frame describes it.
func (c *component) template(items []struct{ SpecialToken, Sequence *templateItem }, texts ...string) *frame {
	f := new(frame)
	sides := []*[]int32{&f.before, &f.between, &f.after}
	if len(texts) == 1 {
		sides = []*[]int32{&f.before, &f.after}
	}

	for _, entry := range items {
		item, isText := entry.SpecialToken, entry.Sequence != nil
		if isText {
			item = entry.Sequence
		}
		if item == nil || len(*sides[0]) > maxSteps {
			return nil
		}
		if item.TypeID == 1 && sides[0] == &f.between {
			f.typed = true
		}
		if f.typed != (item.TypeID == 1) || item.TypeID > 1 {
			return nil
		}

		if isText {
			if len(texts) == 0 || item.ID != texts[0] {
				return nil
			}
			texts, sides = texts[1:], sides[1:]
			continue
		}
		ids := c.SpecialTokens[item.ID].IDs
		*sides[0] = append(*sides[0], ids...)
		if f.typed && sides[0] == &f.between {
			f.onesBetween += len(ids)
		}
	}
	if len(texts) > 0 {
		return nil
	}
	return f
}
