package tokenizer

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
)

// Config holds the keys of tokenizer_config.json that change token IDs. With the zero value, tokenizer.json decides.
type Config struct {
	ModelType string `json:"-"` // from config.json
	Lowercase bool   `json:"-"` // sentence-transformers lower-cases texts first

	Class          string          `json:"tokenizer_class"`
	Code           json.RawMessage `json:"auto_map"`
	InputNames     []string        `json:"model_input_names"`
	TruncationSide string          `json:"truncation_side"`
	SplitsSpecial  bool            `json:"split_special_tokens"`

	LowerCase    option `json:"do_lower_case"`
	Chinese      option `json:"tokenize_chinese_chars"`
	PrefixSpace  option `json:"add_prefix_space"`
	StripAccents *bool  `json:"strip_accents"`
	KeepAccents  bool   `json:"keep_accents"`
	Punctuation  bool   `json:"split_by_punct"`

	Added map[string]addedToken `json:"added_tokens_decoder"` // by ID
	Bos   tokenName             `json:"bos_token"`
	Eos   tokenName             `json:"eos_token"`
	Cls   tokenName             `json:"cls_token"`
	Sep   tokenName             `json:"sep_token"`
	Unk   tokenName             `json:"unk_token"`
	Pad   tokenName             `json:"pad_token"`
	Mask  tokenName             `json:"mask_token"`
}

// option is the JSON text of a switch, or empty if the key is missing. As in Python, null is false.
type option = json.RawMessage

func isOn(o option, byDefault bool) bool {
	if o == nil {
		return byDefault
	}
	return string(o) == "true"
}

// tokenName is the text of a special token. Files hold it as a string or in an object.
type tokenName string

func (n *tokenName) UnmarshalJSON(text []byte) error {
	if text[0] == '{' {
		return json.Unmarshal(text, &struct{ Content *string }{(*string)(n)})
	}
	return json.Unmarshal(text, (*string)(n))
}

// check refuses the keys that no class supports. The direction is that of the truncation in tokenizer.json.
func (c *Config) check(direction string) error {
	switch {
	case strings.EqualFold(cmp.Or(c.TruncationSide, direction), "left"):
		return errors.New("truncation_side left is not supported")
	case c.SplitsSpecial:
		return errors.New("split_special_tokens is not supported")
	case c.Code != nil && string(c.Code) != "null":
		return errors.New("auto_map names a tokenizer in Python, which is not supported")
	}
	return nil
}

// class describes a tokenizer class of transformers 5. Such a class takes only the vocabulary from tokenizer.json, and
// has its own rules for the rest. Add a class only together with its variants in tools/models/embeddings/reference.py.
type class struct {
	model string // the type of the vocabulary; empty if the file is used as it is
	// rules returns the normalizers and the pre-tokenizers. charsmap holds the file's table of SentencePiece, if any.
	rules func(c *Config, charsmap []component) (normalizers, splitters []component)

	frames           framing   // nil if the file's post-processor applies
	first, last, unk tokenName // defaults
	bos              bool      // the keys of first and last are bos_token and eos_token, not cls_token and sep_token
	unkID            int32     // if not 0, it replaces the ID of unk
	types            bool      // the model gets type IDs by default
	suffix           string    // of BPE's last piece in a word
	byteFallback     bool
}

var (
	anyFile   = &class{types: true} // nothing names a class
	fileClass = &class{}
	bertClass = &class{
		model: "WordPiece", rules: bertRules, frames: bertFrames, first: "[CLS]", last: "[SEP]", unk: "[UNK]", types: true,
	}
	robertaClass = &class{model: "BPE", rules: byteRules, frames: robertaFrames, first: "<s>", last: "</s>"}
	gpt2Class    = &class{model: "BPE", rules: byteRules}
)

// classes holds the supported classes by name, without "Tokenizer" or "TokenizerFast".
var classes = map[string]*class{
	"PreTrained": fileClass, "TokenizersBackend": fileClass,
	"Bert": bertClass, "Electra": bertClass, "MobileBert": bertClass,
	"Roberta": robertaClass, "Bart": robertaClass, "GPT2": gpt2Class,
	"DistilBert": {model: "WordPiece", rules: bertRules, frames: bertFrames, first: "[CLS]", last: "[SEP]", unk: "[UNK]"},
	"MPNet":      {model: "WordPiece", rules: bertRules, frames: robertaFrames, first: "<s>", last: "</s>", unk: "[UNK]"},
	"XLMRoberta": {
		model: "Unigram", rules: pieceRules, frames: robertaFrames, first: "<s>", last: "</s>", bos: true, unkID: 3,
	},
	"Camembert": {
		model: "Unigram", rules: pieceRules, frames: robertaFrames, first: "<s>", last: "</s>", bos: true, unk: "<unk>",
	},
	"T5": {model: "Unigram", rules: t5Rules, frames: t5Frames, last: "</s>", bos: true, unkID: 2},
	"DebertaV2": {
		model: "Unigram", rules: debertaRules, frames: bertFrames, first: "[CLS]", last: "[SEP]", unk: "[UNK]", types: true,
	},
	"Albert": {model: "Unigram", rules: albertRules, unkID: 1},
	"CLIP": {
		model: "BPE", rules: clipRules, frames: robertaFrames, first: "<|startoftext|>", last: "<|endoftext|>", bos: true,
		unk: "<|endoftext|>", suffix: "</w>",
	},
	"Siglip": {
		model: "Unigram", rules: siglipRules, frames: t5Frames, last: "</s>", bos: true, unk: "<unk>", byteFallback: true,
	},
	"Gemma": {model: "BPE", rules: gemmaRules, unk: "<unk>", byteFallback: true},
}

// classOfModel maps model types to the class that transformers uses if no file names one.
var classOfModel = map[string]string{
	"bert": "Bert", "distilbert": "Bert", "electra": "Bert", "mobilebert": "Bert", "nomic_bert": "Bert", "mpnet": "MPNet",
	"roberta": "Roberta", "bart": "Roberta", "gpt2": "GPT2", "xlm-roberta": "XLMRoberta", "camembert": "Camembert",
	"t5": "T5", "mt5": "T5", "deberta-v2": "DebertaV2", "albert": "Albert", "clip": "CLIP", "siglip": "Siglip",
}

// class returns the class that transformers uses for a file with the given steps.
func (c *Config) class(s *steps) (*class, error) {
	const advice = "if tokenizer.json alone is right, set tokenizer_class to PreTrainedTokenizerFast"
	name := strings.TrimSuffix(strings.TrimSuffix(c.Class, "Fast"), "Tokenizer")
	found := classes[cmp.Or(name, classOfModel[c.ModelType])]

	// For many language models, transformers ignores the class GPT2Tokenizer. That matters only if the file differs.
	plain := len(s.normalizers) == 0 && len(s.splitters) == 1
	obeysClass := slices.Contains([]string{"", "gpt2", "llama"}, c.ModelType)
	switch {
	case c.ModelType == "modernbert": // whatever the files name
		return fileClass, nil
	case c.Class == "" && c.ModelType == "":
		return anyFile, nil
	case found == nil && c.Class == "":
		return nil, fmt.Errorf("the tokenizer_class of the model type %.60q is not known: %s", c.ModelType, advice)
	case found == nil, found == gpt2Class && !plain && !obeysClass:
		return nil, fmt.Errorf("tokenizer_class %.60q is not supported: %s", c.Class, advice)
	}
	return found, nil
}

// apply replaces the steps of a file with those of the class.
func (k *class) apply(c *Config, s *steps) error {
	if k.model == "" {
		return nil
	}
	if kind := s.model.kind(); kind != k.model {
		return fmt.Errorf("the tokenizer_class needs a vocabulary of type %s, got %.60q", k.model, kind)
	}

	var charsmap []component
	if i := slices.IndexFunc(s.normalizers, func(n component) bool { return n.Type == "Precompiled" }); i >= 0 {
		charsmap = []component{s.normalizers[i]}
	}
	// sentence-transformers saves its do_lower_case only as this step. The model was trained with it.
	if len(s.normalizers) > 0 && s.normalizers[0].Type == "Lowercase" {
		c.Lowercase = true
	}
	s.normalizers, s.splitters = k.rules(c, charsmap)

	s.model = modelFile{
		Type: k.model, Vocab: s.model.Vocab, Merges: s.model.Merges, Suffix: k.suffix, ByteFallback: k.byteFallback,
	}
	if k.model == "WordPiece" {
		s.model.Prefix = "##"
		s.model.MaxChars = 100
	}
	if k.unkID != 0 {
		s.model.UnkID = &k.unkID
	} else if k.unk != "" {
		s.model.UnkToken = new(string(cmp.Or(c.Unk, k.unk)))
	}
	return nil
}

func (k *class) hasTypes(c *Config) bool {
	if c.InputNames == nil {
		return k.types
	}
	return slices.Contains(c.InputNames, "token_type_ids")
}

// ends returns the special tokens with which the class starts and ends a text.
func (k *class) ends(c *Config) (first, last tokenName) {
	if k.bos {
		return cmp.Or(c.Bos, k.first), cmp.Or(c.Eos, k.last)
	}
	return cmp.Or(c.Cls, k.first), cmp.Or(c.Sep, k.last)
}

// addedTokens returns the tokens that the configuration and its class add to a vocabulary.
func (c *Config) addedTokens(k *class, vocab map[string]int32) (all []addedToken) {
	for _, key := range slices.Sorted(maps.Keys(c.Added)) {
		if id, err := strconv.ParseUint(key, 10, 31); err == nil {
			token := c.Added[key]
			token.ID = int32(id)
			all = append(all, token)
		}
	}
	first, last := k.ends(c)
	for _, name := range []tokenName{first, last, cmp.Or(c.Unk, k.unk), c.Bos, c.Eos, c.Cls, c.Sep, c.Pad, c.Mask} {
		if _, known := vocab[string(name)]; known && name != "" {
			all = append(all, addedToken{Content: string(name)})
		}
	}
	return all
}

func (t *Tokenizer) addClassFrames(k *class, c *Config, vocab map[string]int32) error {
	var ids [2][]int32
	first, last := k.ends(c)
	for i, name := range []tokenName{first, last} {
		id, known := vocab[string(name)]
		if added, isAdded := t.raw.byContent[string(name)]; isAdded {
			id, known = added.ID, true
		}
		if !known && name != "" {
			return fmt.Errorf("the vocabulary lacks %.60q, a special token of the tokenizer_class", name)
		}
		ids[i] = []int32{id}
	}
	t.single, t.pair = k.frames(ids[0], ids[1])
	return nil
}

func bertRules(c *Config, _ []component) (normalizers, splitters []component) {
	return []component{{
		Type: "BertNormalizer", CleanText: true, Chinese: isOn(c.Chinese, true), StripAccents: c.StripAccents,
		Lowercase: isOn(c.LowerCase, true),
	}}, []component{{Type: "BertPreTokenizer"}}
}

func byteRules(c *Config, _ []component) (normalizers, splitters []component) {
	return nil, []component{{Type: "ByteLevel", AddPrefixSpace: new(isOn(c.PrefixSpace, false))}}
}

func pieceRules(c *Config, charsmap []component) (normalizers, splitters []component) {
	return charsmap, []component{
		{Type: "WhitespaceSplit"}, {Type: "Metaspace", Replacement: "▁", AddPrefixSpace: new(isOn(c.PrefixSpace, true))},
	}
}

func t5Rules(_ *Config, charsmap []component) (normalizers, splitters []component) {
	return pieceRules(new(Config), charsmap)
}

func albertRules(c *Config, charsmap []component) (normalizers, splitters []component) {
	normalizers = []component{replace(pattern{String: "``"}, `"`), replace(pattern{String: "''"}, `"`)}
	if !c.KeepAccents {
		normalizers = append(normalizers, component{Type: "NFKD"}, component{Type: "StripAccents"})
	}
	if isOn(c.LowerCase, true) {
		normalizers = append(normalizers, component{Type: "Lowercase"})
	}
	return pieceRules(c, append(normalizers, charsmap...))
}

func debertaRules(c *Config, charsmap []component) (normalizers, splitters []component) {
	strip := component{Type: "Strip", StripRight: true}
	normalizers = []component{replace(pattern{Regex: anySpaces}, " "), {Type: "NFC"}, strip}
	if charsmap != nil {
		normalizers = []component{charsmap[0], strip, replace(pattern{Regex: plainSpaces}, " ")}
	}
	if isOn(c.LowerCase, false) {
		normalizers = slices.Insert(normalizers, 0, component{Type: "Lowercase"})
	}

	// newSplitter refuses what the two options select.
	splitters = []component{{Type: "Metaspace", Replacement: "▁"}}
	if !isOn(c.PrefixSpace, true) {
		splitters[0].PrependScheme = "first"
	}
	if c.Punctuation {
		splitters = slices.Insert(splitters, 0, component{Type: "Punctuation"})
	}
	return normalizers, splitters
}

func clipRules(*Config, []component) (normalizers, splitters []component) {
	return []component{{Type: "NFC"}, {Type: "Lowercase"}},
		[]component{{Type: clipSplit}, {Type: "ByteLevel", AddPrefixSpace: new(false), UseRegex: new(false)}}
}

func siglipRules(c *Config, charsmap []component) (normalizers, splitters []component) {
	if isOn(c.LowerCase, true) {
		normalizers = []component{{Type: "Lowercase"}}
	}
	normalizers = append(normalizers, replace(pattern{Regex: asciiPunctuation}, ""))
	return pieceRules(new(Config), append(normalizers, charsmap...))
}

func gemmaRules(*Config, []component) (normalizers, splitters []component) {
	return []component{replace(pattern{String: " "}, "▁")}, nil
}

func replace(p pattern, content string) component {
	return component{Type: "Replace", Pattern: p, Content: content}
}
