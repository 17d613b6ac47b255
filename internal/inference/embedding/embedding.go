// Package embedding reads the settings of a sentence-transformers model, and turns its token vectors into the vector
// of a text as that library does.
package embedding

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"path"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/internal/inference/tokenizer"
)

// TokenizerFile is the file that makes a model a candidate for text embeddings.
const TokenizerFile = "tokenizer.json"

const (
	maxTokens   = 1 << 17 // transformers writes 1e30 for an unknown limit
	maxSettings = 1 << 20 // bytes of a file other than the tokenizer
)

// poolingKeys maps the keys of older pooling files to the supported modes.
var poolingKeys = map[string]string{
	"pooling_mode_cls_token": "cls", "pooling_mode_mean_tokens": "mean", "pooling_mode_max_tokens": "max",
	"pooling_mode_lasttoken": "lasttoken",
}

// Settings describes how a model embeds a text.
type Settings struct {
	Tokenizer     *tokenizer.Tokenizer
	MaxTokens     int               // including special tokens; the rest of a text is dropped
	Pooling       string            // mean, cls, max or lasttoken
	Normalize     bool              // vectors have length 1
	Prompts       map[string]string // prefixes of a text, by name
	DefaultPrompt string            // the prefix if a request names none
	Guessed       bool              // there is no modules.json, so the pooling is the library's default
}

// Reader returns the content of a file in the model's folder, or fs.ErrNotExist.
type Reader func(name string) ([]byte, error)

// optional parses a JSON file, unless it is missing.
func (read Reader) optional(name string, into any) error {
	text, err := read(name)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case len(text) > maxSettings:
		err = fmt.Errorf("larger than %d bytes", maxSettings)
	case err == nil:
		err = json.NewDecoder(bytes.NewReader(text)).Decode(into)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}

// Load reads the settings. It refuses any that would make sentence-transformers answer differently. Without a
// TokenizerFile, the error is fs.ErrNotExist.
func Load(read Reader) (*Settings, error) {
	vocabulary, err := read(TokenizerFile)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", TokenizerFile, err)
	}
	var c struct { // the files have no keys in common
		Positions      float64 `json:"max_position_embeddings"`
		Architectures  []string
		ModelMax       float64 `json:"model_max_length"`
		TruncationSide string  `json:"truncation_side"`
		Prompts        map[string]string
		DefaultPrompt  string `json:"default_prompt_name"`
		TruncateDim    int    `json:"truncate_dim"`
	}
	var sentence struct {
		MaxLength float64 `json:"max_seq_length"`
		Lowercase bool    `json:"do_lower_case"`
	}
	if err := errors.Join(read.optional("config.json", &c), read.optional("tokenizer_config.json", &c),
		read.optional("config_sentence_transformers.json", &c), read.optional("sentence_bert_config.json", &sentence),
	); err != nil {
		return nil, err
	}

	s := &Settings{Pooling: "mean", Prompts: c.Prompts, DefaultPrompt: c.Prompts[c.DefaultPrompt]}
	if err := s.readModules(read); err != nil {
		return nil, err
	}
	limit := cmp.Or(sentence.MaxLength, min(cmp.Or(c.ModelMax, math.Inf(1)), cmp.Or(c.Positions, math.Inf(1))))
	causal := slices.ContainsFunc(c.Architectures, func(a string) bool { return strings.HasSuffix(a, "ForCausalLM") })
	switch {
	case limit < 1 || limit > maxTokens:
		return nil, fmt.Errorf("the length limit is unknown or above %d: set max_seq_length in sentence_bert_config.json",
			maxTokens)
	case c.TruncationSide == "left" || c.TruncateDim != 0:
		return nil, errors.New("truncate_dim and truncation_side left are not supported")
	case causal && s.Guessed:
		return nil, errors.New("a causal language model needs modules.json")
	}
	s.MaxTokens = int(limit)

	if s.Tokenizer, err = tokenizer.Parse(vocabulary, sentence.Lowercase); err != nil {
		return nil, fmt.Errorf("%s: %w", TokenizerFile, err)
	}
	return s, nil
}

func (s *Settings) readModules(read Reader) error {
	var modules []struct{ Path, Type string }
	if err := read.optional("modules.json", &modules); err != nil || modules == nil {
		s.Guessed = true
		return err
	}
	var kinds []string
	for _, m := range modules {
		if strings.HasPrefix(m.Type, "sentence_transformers.") {
			m.Type = path.Ext(m.Type)[1:]
		}
		kinds = append(kinds, m.Type)
	}
	s.Normalize = slices.Equal(kinds, []string{"Transformer", "Pooling", "Normalize"})
	if !s.Normalize && !slices.Equal(kinds, []string{"Transformer", "Pooling"}) {
		return fmt.Errorf("modules.json: expected Transformer, Pooling and optionally Normalize, got %.200s",
			strings.Join(kinds, ", "))
	}
	if modules[0].Path != "" || modules[1].Path != "1_Pooling" {
		return errors.New("modules.json: expected the transformer at the top of the folder, and the pooling in 1_Pooling")
	}

	const file = "1_Pooling/config.json"
	var pooling map[string]any
	if err := read.optional(file, &pooling); err != nil {
		return err
	}
	var modes []string
	for key, value := range pooling {
		if key == "pooling_mode" {
			modes = append(modes, fmt.Sprint(value))
		} else if strings.HasPrefix(key, "pooling_mode_") && value == true {
			modes = append(modes, cmp.Or(poolingKeys[key], key))
		}
	}
	if len(modes) != 1 || !slices.Contains([]string{"mean", "cls", "max", "lasttoken"}, modes[0]) {
		slices.Sort(modes)
		return fmt.Errorf("%s: expected one pooling mode of mean, cls, max and lasttoken, got %.60q", file, modes)
	}
	s.Pooling = modes[0]
	for _, prompt := range s.Prompts {
		if prompt != "" && pooling["include_prompt"] == false {
			return fmt.Errorf("%s: include_prompt false is not supported", file)
		}
	}
	return nil
}

// Pool returns the first keep values of a text's vector. tokens has the shape [count, width], without padding. The
// vector is normalized after it is cut, as OpenAI does.
func (s *Settings) Pool(tokens []float64, width, keep int) []float32 {
	if s.Pooling == "lasttoken" {
		tokens = tokens[len(tokens)-width:]
	} else if s.Pooling == "cls" {
		tokens = tokens[:width]
	}
	pooled := slices.Clone(tokens[:keep])
	for row := range slices.Chunk(tokens[width:], width) {
		if s.Pooling == "max" {
			for i := range pooled {
				pooled[i] = max(pooled[i], row[i])
			}
			continue
		}
		for i := range pooled {
			pooled[i] += row[i]
		}
	}

	divisor := 1.0
	if s.Normalize {
		var squares float64
		for _, v := range pooled {
			squares += v * v
		}
		divisor = max(math.Sqrt(squares), 1e-12)
	} else if s.Pooling == "mean" {
		divisor = float64(len(tokens) / width)
	}
	vector := make([]float32, keep)
	for i, v := range pooled {
		vector[i] = float32(v / divisor)
	}
	return vector
}

func (s *Settings) String() string {
	text := fmt.Sprintf("%s pooling, at most %d tokens", s.Pooling, s.MaxTokens)
	if s.Normalize {
		text += ", normalized"
	}
	return text
}
