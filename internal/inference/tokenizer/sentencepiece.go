package tokenizer

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"math"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/onnxfile"
)

// FromSentencePiece converts a unigram model of SentencePiece to a tokenizer.json, from which a tokenizer class takes
// the vocabulary and the table of replacements.
//
// Source of the field numbers: sentencepiece_model.proto.
func FromSentencePiece(file []byte) ([]byte, error) {
	const piecesField, trainerField, normalizerField = 1, 2, 3
	const textField, scoreField, typeField, charsmapField, unigram = 1, 2, 3, 2, 1
	var vocab [][2]any
	var normalizer any
	err := onnxfile.Fields(file, func(number int, message []byte) error {
		inner := map[int][]byte{}
		err := onnxfile.Fields(message, func(number int, value []byte) error {
			inner[number] = value
			return nil
		})
		switch kind := inner[typeField]; {
		case number == piecesField && len(vocab) < maxValues/2:
			bits := binary.LittleEndian.Uint32(slices.Concat(inner[scoreField], make([]byte, 4)))
			vocab = append(vocab, [2]any{string(inner[textField]), float64(math.Float32frombits(bits))})
		case number == piecesField, number == trainerField && len(kind) > 0 && kind[0] != unigram:
			return errors.ErrUnsupported
		case number == normalizerField && len(inner[charsmapField]) > 0:
			normalizer = map[string]any{"type": "Precompiled", "precompiled_charsmap": inner[charsmapField]}
		}
		return err
	})
	if err != nil || vocab == nil {
		return nil, errors.New("spiece.model: expected a unigram model of SentencePiece")
	}
	model := map[string]any{"type": "Unigram", "vocab": vocab}
	return json.Marshal(map[string]any{"normalizer": normalizer, "model": model})
}
