package tokenizer

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

const suffix = ".tokenizer.json"

// each calls f with the name and the text of each tokenizer in a folder of tools/models/embeddings/reference.py.
func each(tb testing.TB, dir string, f func(name string, text []byte)) {
	files, _ := filepath.Glob(filepath.Join(dir, "*"+suffix))
	if len(files) == 0 {
		tb.Fatalf("%s has no tokenizers", dir)
	}
	for _, file := range files {
		text, err := os.ReadFile(file)
		rxtest.Must(tb, err)
		f(strings.TrimSuffix(filepath.Base(file), suffix), text)
	}
}

func compare(t *testing.T, dir string) {
	each(t, dir, func(name string, text []byte) {
		t.Run(name, func(t *testing.T) {
			tokenizer, err := Parse(text, Config{})
			rxtest.Must(t, err)
			var cases []struct {
				Text  string
				Limit int
				IDs   []int32
			}
			text, err = os.ReadFile(filepath.Join(dir, name+".cases.json"))
			rxtest.Must(t, err)
			rxtest.Must(t, json.Unmarshal(text, &cases))

			for _, c := range cases {
				if got, err := tokenizer.Encode(c.Text, c.Limit); err != nil || !slices.Equal(got, c.IDs) {
					t.Errorf("%+q: got %v, %v, want %v", c.Text, got, err, c.IDs)
				}
			}
		})
	})
}

func TestGoldenFiles(t *testing.T) { compare(t, "testdata") }

func TestPublishedFiles(t *testing.T) {
	rxtest.Require(t, rxtest.Part("embeddings"))
	compare(t, rxtest.Path("out/embeddings/tokens"))
}

const tiny = `"model":{"type":"WordPiece","unk_token":"?","max_input_chars_per_word":9,"vocab":{"?":0,"a":1}}`

func TestRefusals(t *testing.T) {
	for want, file := range map[string]string{
		`normalizer "Nmt"`:        tiny + `,"normalizer":{"type":"Sequence","normalizers":[{"type":"Nmt"}]}`,
		`pattern "a+"`:            tiny + `,"normalizer":{"type":"Replace","pattern":{"Regex":"a+"}}`,
		`cut off`:                 tiny + `,"normalizer":{"type":"Precompiled","precompiled_charsmap":"/////w=="}`,
		`pre-tokenizer "Split"`:   tiny + `,"pre_tokenizer":{"type":"Split"}`,
		`post-processor "Future"`: tiny + `,"post_processor":{"type":"Future"}`,
		`single_word`:             tiny + `,"added_tokens":[{"content":"x","single_word":true}]`,
		`model "WordLevel"`:       `"model":{"type":"WordLevel"}`,
		`byte_fallback`:           `"model":{"type":"BPE","byte_fallback":true}`,
		`unk_id`:                  `"model":{"vocab":[["a",0]],"unk_id":1}`,
	} {
		if _, err := Parse([]byte("{"+file+"}"), Config{}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %s", err, want)
		}
	}
}

func TestGrowthIsBounded(t *testing.T) {
	steps := strings.Repeat(`,{"type":"Replace","pattern":{"String":"a"},"content":"aaaaaaaa"}`, maxSteps)
	tokenizer, err := Parse([]byte(`{`+tiny+`,"normalizer":{"type":"Sequence","normalizers":[`+steps[1:]+`]}}`), Config{})
	rxtest.Must(t, err)
	if _, err := tokenizer.Encode("a", 8); err == nil {
		t.Error("a text that would grow to 8^16 bytes was accepted")
	}
}

// TestLongestText would take minutes with a quadratic algorithm.
func TestLongestText(t *testing.T) {
	each(t, "testdata", func(name string, text []byte) {
		tokenizer, err := Parse(text, Config{})
		rxtest.Must(t, err)
		word := strings.Repeat("ll", MaxText/2)
		if ids, err := tokenizer.Encode(word, 8); err != nil || len(ids) > 8 {
			t.Errorf("%s: got %d tokens, %v, want at most 8", name, len(ids), err)
		}
		if _, err := tokenizer.Encode(word+"l", 8); err == nil {
			t.Errorf("%s: a text above the limit was accepted", name)
		}
	})
}

func FuzzEncode(f *testing.F) {
	each(f, "testdata", func(_ string, text []byte) { f.Add(text, "It's  a [MASK] é你") })
	f.Add([]byte(`{`+tiny+`,"normalizer":{"type":"Precompiled","precompiled_charsmap":"BAAAAGEBAABiAA=="}}`), "a")
	f.Fuzz(func(t *testing.T, file []byte, text string) {
		if tokenizer, err := Parse(file, Config{Lowercase: true}); err == nil {
			if ids, _ := tokenizer.Encode(text, 32); len(ids) > 32 {
				t.Errorf("got %d tokens, want at most 32", len(ids))
			}
		}
	})
}
