// Package text reads the folder of a text model as transformers and sentence-transformers do, and turns texts into
// the model's inputs. A setting that would change an answer is applied, or refused by name.
package text

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math"
	"path"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/tokenizer"
)

// Files in a model's folder.
const (
	TokenizerFile = "tokenizer.json"

	piecesFile   = "spiece.model" // which transformers saves for SigLIP instead
	configFile   = "config.json"
	modulesFile  = "modules.json"
	sentenceFile = "config_sentence_transformers.json"
)

// MaxFile limits the size of a tokenizer or of the weights of a Dense layer, in bytes.
const MaxFile = tokenizer.MaxFile

// MaxTokens is the highest length limit that a model may have. transformers writes 1e30 for an unknown one.
const MaxTokens = 1 << 17

const maxSettings = 1 << 20 // bytes of any other file

// Model holds the settings that all tasks of a text model share.
type Model struct {
	Tokenizer     *tokenizer.Tokenizer
	MaxTokens     int               // including special tokens; the rest of a text is dropped
	Prompts       map[string]Prompt // by name
	DefaultPrompt Prompt            // applies if a request names none
	Config        Config
	Sentence      Sentence

	read      Reader
	modules   []module // nil if there is no modulesFile
	templated bool     // without modulesFile, sentence-transformers would apply a chat template
	inputs    []oip.TensorMetadata
	others    []oip.Tensor // the inputs that hold no texts
	length    int          // of every text with its padding, if that is fixed
	padID     int32
	heads     []Head
}

// A Prompt is the prefix and the length limit for one kind of text, such as a query.
type Prompt struct {
	Prefix    string
	MaxTokens int
}

// Config holds the keys of config.json that matter outside the ONNX file.
type Config struct {
	Architectures []string
	Type          string            `json:"model_type"`
	Tokenizer     string            `json:"tokenizer_class"`
	Positions     float64           `json:"max_position_embeddings"`
	Problem       string            `json:"problem_type"`
	Labels        map[string]string `json:"id2label"`
	Text          struct {
		Positions float64 `json:"max_position_embeddings"`
	} `json:"text_config"`

	OldActivation string `json:"sbert_ce_default_activation_function"`
	CrossEncoder  struct {
		Activation string `json:"activation_fn"`
	} `json:"sentence_transformers"`
}

// Sentence holds the keys of config_sentence_transformers.json that only one task uses.
type Sentence struct {
	Type        string // the library's class; empty means SentenceTransformer
	TruncateDim int
	Activation  string
}

// module is an entry of modulesFile.
type module struct{ kind, path string }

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
		err = json.Unmarshal(text, into)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}

// keys lists all keys that a JSON object may have, with the destination of each value. A key whose destination is nil
// changes no answer. Decoding fails for any other key.
type keys map[string]any

func (k *keys) UnmarshalJSON(text []byte) error {
	var found map[string]json.RawMessage
	if err := json.Unmarshal(text, &found); err != nil {
		return err
	}
	for _, key := range slices.Sorted(maps.Keys(found)) {
		into, known := (*k)[key]
		if !known {
			return fmt.Errorf("the key %q is not supported", errtext.Clip(key))
		}
		if into == nil {
			continue
		}
		if err := json.Unmarshal(found[key], into); err != nil {
			return fmt.Errorf("%s: %w", key, err)
		}
	}
	return nil
}

// choices is the destination of a key whose value must be null or one of these JSON texts.
type choices []string

func only(values ...string) *choices { return (*choices)(&values) }

func (c *choices) UnmarshalJSON(text []byte) error {
	if value := string(text); value != "null" && !slices.Contains(*c, value) {
		return fmt.Errorf("%s is not supported", errtext.Clip(strings.Join(strings.Fields(value), " ")))
	}
	return nil
}

// A Family is a kind of model that embeds texts in one space with photos.
type Family string

// The values of Family.
const (
	CLIP   Family = "clip"
	SigLIP Family = "siglip" // it takes the vector of the last token, so the padding is part of a text
)

// familyPositions holds the default length limits, in tokens.
var familyPositions = map[Family]float64{CLIP: 77, SigLIP: 64}

// FamilyOf returns the family of the model in a folder, or "" if it belongs to none.
func FamilyOf(read Reader) Family {
	var c Config
	_ = read.optional(configFile, &c) // Load reports errors
	if f := Family(strings.TrimSuffix(c.Type, "_text_model")); familyPositions[f] > 0 {
		return f
	}
	return ""
}

// readVocabulary returns the content of TokenizerFile, or its equivalent.
func readVocabulary(read Reader, family Family) ([]byte, error) {
	vocabulary, err := read(TokenizerFile)
	if errors.Is(err, fs.ErrNotExist) && family == SigLIP {
		if pieces, err := read(piecesFile); err == nil {
			return tokenizer.FromSentencePiece(pieces)
		}
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", TokenizerFile, err)
	}
	return vocabulary, nil
}

// Load reads the settings of a model with the given inputs. Those that hold no texts get their values from others, in
// every run. Without a TokenizerFile, the error is fs.ErrNotExist.
func Load(read Reader, inputs []oip.TensorMetadata, others []oip.Tensor) (*Model, error) {
	family := FamilyOf(read)
	vocabulary, err := readVocabulary(read, family)
	if err != nil {
		return nil, err
	}
	m := &Model{read: read}
	for _, in := range inputs {
		i := slices.IndexFunc(others, func(t oip.Tensor) bool { return t.Name == in.Name })
		if i >= 0 && !IsInput(in.Name) {
			m.others = append(m.others, others[i])
		} else {
			m.inputs = append(m.inputs, in)
		}
	}
	var tokens struct {
		tokenizer.Config
		MaxLength float64         `json:"model_max_length"`
		Template  json.RawMessage `json:"chat_template"`
	}
	encoder, err := readEncoder(read)
	if err := errors.Join(err, m.checkInputs(family != ""), read.optional(configFile, &m.Config),
		read.optional("tokenizer_config.json", &tokens), m.readModules(),
	); err != nil {
		return nil, err
	}

	unknown := math.Inf(1)
	positions := cmp.Or(max(0, m.Config.Positions), max(0, m.Config.Text.Positions), familyPositions[family], unknown)
	limit := cmp.Or(encoder.maxLength, min(cmp.Or(tokens.MaxLength, unknown), positions))
	if limit < 1 || limit > MaxTokens {
		return nil, fmt.Errorf("the length limit is unknown or above %d: set max_seq_length in sentence_bert_config.json",
			MaxTokens)
	}
	m.MaxTokens = int(limit)
	if err := m.readSentence(encoder); err != nil {
		return nil, err
	}
	_, err = read("chat_template.jinja")
	m.templated = m.modules == nil && (err == nil || len(tokens.Template) > len("null"))

	tokens.Class = cmp.Or(tokens.Class, m.Config.Tokenizer)
	tokens.ModelType = m.Config.Type
	tokens.Lowercase = encoder.lowercase
	if m.Tokenizer, err = tokenizer.Parse(vocabulary, tokens.Config); err != nil {
		return nil, fmt.Errorf("%s and tokenizer_config.json: %w", TokenizerFile, err)
	}
	return m, m.choosePadding(family)
}

// choosePadding sets the fixed length of texts, if the model has one.
func (m *Model) choosePadding(family Family) error {
	if family == SigLIP {
		if m.length != 0 && m.length != m.MaxTokens {
			return fmt.Errorf("the model takes %d tokens, but SigLIP needs %d: export it with that length, or a variable one",
				m.length, m.MaxTokens)
		}
		m.length = m.MaxTokens
	}
	if m.length == 0 {
		return nil
	}

	m.MaxTokens = min(m.MaxTokens, m.length)
	var known bool
	if m.padID, known = m.Tokenizer.PadID(); !known {
		return errors.New("tokenizer_config.json names no pad_token of the vocabulary")
	}
	return nil
}

// Pad returns the token IDs of a text as the model takes them.
func (m *Model) Pad(ids []int32) []int32 {
	for len(ids) < m.length {
		ids = append(ids, m.padID)
	}
	return ids
}

// NeedsPhoto reports whether each run has a blank photo beside its texts.
func (m *Model) NeedsPhoto() bool { return m.others != nil }

// encoder holds the settings of the library's Transformer module.
type encoder struct {
	maxLength                   float64
	queryLength, documentLength int
	lowercase                   bool
}

func readEncoder(read Reader) (e encoder, err error) {
	for _, family := range []string{"bert", "roberta", "distilbert", "camembert", "albert", "xlm-roberta", "xlnet"} {
		file := "sentence_" + family + "_config.json"
		if _, err := read(file); errors.Is(err, fs.ErrNotExist) {
			continue
		}
		empty := only("{}")
		err = read.optional(file, &keys{
			"max_seq_length": &e.maxLength, "do_lower_case": &e.lowercase,
			"query_length": &e.queryLength, "document_length": &e.documentLength,
			"transformer_task":   only(`"feature-extraction"`, `"sequence-classification"`),
			"module_output_name": only(`"token_embeddings"`, `"scores"`),
			"modality_config": &keys{"text": &keys{
				"method": only(`"forward"`), "method_output_name": only(`"last_hidden_state"`, `"logits"`),
			}},
			"model_args": empty, "tokenizer_args": empty, "config_args": empty, "model_kwargs": empty,
			"processor_kwargs": empty, "config_kwargs": empty, "processing_kwargs": empty, "query_expansion": only(),
			"unpad_inputs": nil, "backend": nil,
		})
		return e, err
	}
	return e, nil
}

func (m *Model) readModules() error {
	const maxModules = 9
	var entries []json.RawMessage
	if err := m.read.optional(modulesFile, &entries); err != nil {
		return err
	}
	if len(entries) > maxModules {
		return fmt.Errorf("%s: more than %d modules", modulesFile, maxModules)
	}
	for _, entry := range entries {
		var one module
		known := keys{"type": &one.kind, "path": &one.path, "idx": nil, "name": nil, "kwargs": only("[]")}
		if err := json.Unmarshal(entry, &known); err != nil {
			return fmt.Errorf("%s: %w", modulesFile, err)
		}
		if strings.HasPrefix(one.kind, "sentence_transformers.") {
			one.kind = path.Ext(one.kind)[1:]
		} else {
			one.kind = "custom " + one.kind
		}
		m.modules = append(m.modules, one)
	}
	if m.modules != nil && m.modules[0] != (module{kind: "Transformer"}) {
		return m.wrongModules("Transformer first, at the top of the folder")
	}
	return nil
}

func (m *Model) wrongModules(expected string) error {
	var kinds []string
	for _, one := range m.modules {
		kinds = append(kinds, one.kind)
	}
	return fmt.Errorf("%s: expected %s, got %.200s", modulesFile, expected, strings.Join(kinds, ", "))
}

// readSentence reads sentenceFile. The prompts "query" and "document" also get the encoder's limits for those, as in
// encode_query and encode_document.
func (m *Model) readSentence(e encoder) error {
	var prefixes map[string]string
	var byDefault string
	if err := m.read.optional(sentenceFile, &keys{
		"model_type": &m.Sentence.Type, "truncate_dim": &m.Sentence.TruncateDim, "activation_fn": &m.Sentence.Activation,
		"prompts": &prefixes, "default_prompt_name": &byDefault,
		"__version__": nil, "similarity_fn_name": nil, "keep_in_fp32_modules": nil,
	}); err != nil {
		return err
	}
	if _, known := prefixes[byDefault]; !known && byDefault != "" {
		return fmt.Errorf("%s: default_prompt_name %q is not among the prompts", sentenceFile, errtext.Clip(byDefault))
	}

	m.DefaultPrompt = Prompt{prefixes[byDefault], m.MaxTokens}
	m.Prompts = map[string]Prompt{}
	for name, prefix := range prefixes {
		m.Prompts[name] = Prompt{prefix, m.MaxTokens}
	}
	for name, limit := range map[string]int{"query": e.queryLength, "document": e.documentLength} {
		if limit < 0 || limit > MaxTokens {
			return fmt.Errorf("%s_length: expected 1 to %d, got %d", name, MaxTokens, limit)
		}
		if limit > 0 {
			m.Prompts[name] = Prompt{prefixes[name], limit}
		}
	}
	return nil
}

// checkClass returns an error unless the named class of sentence-transformers loads the folder as we do.
func (m *Model) checkClass(name string) error {
	switch saved := m.Sentence.Type; {
	case saved != "" && saved != name:
		return fmt.Errorf("%s: model_type: expected %s, got %q", sentenceFile, name, errtext.Clip(saved))
	case m.templated:
		return fmt.Errorf("without %s, sentence-transformers applies the chat template, which is not supported",
			modulesFile)
	}
	return nil
}

// CheckCrossEncoder returns an error unless a CrossEncoder takes its scores straight from the model's output.
func (m *Model) CheckCrossEncoder() error {
	if len(m.modules) > 1 {
		return m.wrongModules("only Transformer")
	}
	return m.checkClass("CrossEncoder")
}
