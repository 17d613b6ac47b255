package tokenizer

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// classCase is a text or a pair, with what transformers computes for it.
type classCase struct {
	Texts       []string
	Limit, Ones int
	IDs         []int32
}

func readJSON(t *testing.T, file string, into any) {
	t.Helper()
	text, err := os.ReadFile(file)
	rxtest.Must(t, err)
	rxtest.Must(t, json.Unmarshal(text, into))
}

func compareClass(t *testing.T, file string, config Config, cases []classCase) {
	text, err := os.ReadFile(file)
	rxtest.Must(t, err)
	tokenizer, err := Parse(text, config)
	rxtest.Must(t, err)

	for _, c := range cases {
		var got Sequence
		if len(c.Texts) == 1 {
			got.IDs, err = tokenizer.Encode(c.Texts[0], c.Limit)
		} else {
			var encode func(string) (Sequence, error)
			encode, err = tokenizer.Pairs(c.Texts[0], c.Limit)
			rxtest.Must(t, err)
			got, err = encode(c.Texts[1])
		}
		rxtest.Must(t, err)
		if !slices.Equal(got.IDs, c.IDs) || got.Ones != c.Ones {
			t.Fatalf("%+.200q in %d tokens: got %v, want %v", c.Texts, c.Limit, got, Sequence{c.IDs, c.Ones})
		}
	}
}

func TestClasses(t *testing.T) {
	var variants []struct {
		File, Type string
		Config     Config
		Cases      []classCase
	}
	readJSON(t, "testdata/variants.json", &variants)
	for _, v := range variants {
		t.Run(v.Config.Class+v.Type, func(t *testing.T) {
			v.Config.ModelType = v.Type
			compareClass(t, filepath.Join("testdata", v.File+suffix), v.Config, v.Cases)
		})
	}
}

func TestPublishedClasses(t *testing.T) {
	rxtest.Require(t, rxtest.Part("embeddings"))
	files, _ := filepath.Glob(rxtest.Path("out/embeddings/classes/*/cases.json"))
	if len(files) == 0 {
		t.Fatal("no tokenizers: run `make test-embeddings`")
	}
	for _, file := range files {
		dir := filepath.Dir(file)
		t.Run(filepath.Base(dir), func(t *testing.T) {
			var config Config
			var cases []classCase
			readJSON(t, file, &cases)
			readJSON(t, filepath.Join(dir, "tokenizer_config.json"), &config)
			readJSON(t, filepath.Join(dir, "config.json"), &struct {
				Type *string `json:"model_type"`
			}{&config.ModelType})
			compareClass(t, filepath.Join(dir, "tokenizer.json"), config, cases)
		})
	}
}

func TestRefusedConfigurations(t *testing.T) {
	for want, config := range map[string]Config{
		`tokenizer_class "LlamaTokenizer" is not supported`: {Class: "LlamaTokenizer"},
		`tokenizer_class "GPT2Tokenizer" is not supported`:  {Class: "GPT2Tokenizer", ModelType: "granite"},
		`model type "new" is not known`:                     {ModelType: "new"},
		`needs a vocabulary of type Unigram`:                {Class: "T5Tokenizer"},
		`lacks "[CLS]"`:                                     {Class: "BertTokenizer", Unk: "?"},
		`truncation_side left`:                              {TruncationSide: "left"},
		`split_special_tokens`:                              {SplitsSpecial: true},
		`auto_map`:                                          {Code: []byte("{}")},
	} {
		if _, err := Parse([]byte("{"+tiny+"}"), config); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %s", err, want)
		}
	}
}

// TestSavedLowercase uses a file as sentence-transformers saves it for do_lower_case.
func TestSavedLowercase(t *testing.T) {
	file := `{` + tiny + `,"normalizer":{"type":"Sequence",` +
		`"normalizers":[{"type":"Lowercase"},{"type":"BertNormalizer"}]}}`
	config := Config{Class: "BertTokenizer", LowerCase: option("false"), Unk: "?", Cls: "?", Sep: "?"}
	tokenizer, err := Parse([]byte(file), config)
	rxtest.Must(t, err)
	if got, _ := tokenizer.Encode("A", 8); !slices.Equal(got, []int32{0, 1, 0}) {
		t.Errorf("got %v, want [0 1 0]", got)
	}
}

// TestClassesForPhotos checks the rules of each class. `make test-models` compares them with transformers.
func TestClassesForPhotos(t *testing.T) {
	var bytePieces []byte // with the IDs 4 to 259
	for b := range 256 {
		bytePieces = appendPiece(bytePieces, fmt.Sprintf("<0x%02X>", b))
	}
	var pieces []byte
	for _, piece := range []string{"</s>", "<unk>", "▁", "▁25"} {
		pieces = appendPiece(pieces, piece)
	}
	siglip, err := FromSentencePiece(append(pieces, bytePieces...))
	rxtest.Must(t, err)
	gemma := `{"model":{"type":"BPE","merges":["▁ a"],"vocab":{"<unk>":0,"a":1,"▁":2,"▁a":3`
	for b := range 256 {
		gemma += fmt.Sprintf(`,"<0x%02X>":%d`, b, 4+b)
	}
	clip := `{"model":{"type":"BPE","merges":["a a</w>"],"vocab":{"<|startoftext|>":0,"<|endoftext|>":1,"a":2,"a</w>":3,` +
		`"aa</w>":4,"1</w>":5}}}`

	for _, tc := range []struct {
		class, file, text string
		want              []int32
	}{
		{"SiglipTokenizer", string(siglip), " 2.5 / É", []int32{3, 2, 4 + 0xc3, 4 + 0xa9, 0}},
		{"GemmaTokenizer", gemma + "}}}", "a aÉ", []int32{1, 3, 4 + 0xc3, 4 + 0x89}},
		{"CLIPTokenizer", clip, "AAa  a11", []int32{0, 2, 4, 3, 5, 5, 1}},
	} {
		tokenizer, err := Parse([]byte(tc.file), Config{Class: tc.class})
		rxtest.Must(t, err)
		if got, err := tokenizer.Encode(tc.text, 16); !slices.Equal(got, tc.want) {
			t.Errorf("%s: got %v, %v; want %v", tc.class, got, err, tc.want)
		}
	}
	if _, err := FromSentencePiece([]byte("no model")); err == nil {
		t.Error("got no error for another file than spiece.model")
	}
}

// appendPiece appends a piece with the score 0 to a model of SentencePiece.
func appendPiece(model []byte, piece string) []byte {
	const firstField = 0x0a
	return append(append(model, firstField, byte(len(piece)+2), firstField, byte(len(piece))), piece...)
}
