package text

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"path"
	"slices"
	"strings"
)

// An Embedder turns the vectors of a text's tokens into the vector of the text, as sentence-transformers does.
type Embedder struct {
	Width   int  // values of the result
	Guessed bool // there is no modules.json, so the pooling is the library's default

	tokenWidth int
	pooling    string // a key of poolings, or empty
	layers     []func([]float64) []float64
	dense      int  // Dense layers
	normalized bool // the last layer is Normalize
	truncated  bool // truncate_dim applies after the last layer
}

// poolings holds the supported pooling modes. Each takes the vectors of the tokens, one after the other.
var poolings = map[string]func(tokens []float64, width int) []float64{
	"cls":       func(tokens []float64, width int) []float64 { return tokens[:width] },
	"lasttoken": func(tokens []float64, width int) []float64 { return tokens[len(tokens)-width:] },
	"max": func(tokens []float64, width int) []float64 {
		for row := range slices.Chunk(tokens[width:], width) {
			for i, v := range row {
				tokens[i] = max(tokens[i], v)
			}
		}
		return tokens[:width]
	},
	"mean": func(tokens []float64, width int) []float64 {
		for row := range slices.Chunk(tokens[width:], width) {
			for i, v := range row {
				tokens[i] += v
			}
		}
		return divide(tokens[:width], float64(len(tokens)/width))
	},
}

// poolingKeys maps the keys of older pooling files to their modes.
var poolingKeys = map[string]string{
	"pooling_mode_cls_token": "cls", "pooling_mode_mean_tokens": "mean", "pooling_mode_max_tokens": "max",
	"pooling_mode_lasttoken": "lasttoken", "pooling_mode_mean_sqrt_len_tokens": "mean_sqrt_len_tokens",
	"pooling_mode_weightedmean_tokens": "weightedmean",
}

// Unchanged returns an Embedder for a model that has pooled the tokens itself.
func Unchanged(width int) *Embedder { return &Embedder{Width: width, tokenWidth: width} }

// Embedder reads the modules that follow a transformer whose token vectors have the given width.
func (m *Model) Embedder(width int) (*Embedder, error) {
	if err := m.checkClass("SentenceTransformer"); err != nil {
		return nil, err
	}
	e := &Embedder{Width: width, tokenWidth: width, pooling: "mean", Guessed: m.modules == nil}
	isCausal := func(class string) bool { return strings.HasSuffix(class, "ForCausalLM") }
	if e.Guessed && slices.ContainsFunc(m.Config.Architectures, isCausal) {
		return nil, errors.New("a causal language model needs " + modulesFile)
	}
	if !e.Guessed {
		if err := e.readModules(m); err != nil {
			return nil, err
		}
	}

	keep := m.Sentence.TruncateDim
	if keep < 0 {
		return nil, fmt.Errorf("%s: truncate_dim: expected 1 or more, got %d", sentenceFile, keep)
	}
	if keep > 0 && keep < e.Width {
		e.Width = keep
		e.truncated = true
	}
	return e, nil
}

func (e *Embedder) readModules(m *Model) error {
	wrong := m.wrongModules("Transformer, Pooling, and then only Dense and Normalize")
	if len(m.modules) < 2 {
		return wrong
	}
	for i, one := range m.modules[1:] {
		var read func(m *Model, dir string) error
		switch {
		case i == 0 && one.kind == "Pooling":
			read = e.readPooling
		case i > 0 && one.kind == "Dense":
			read = e.readDense
		case i > 0 && one.kind == "Normalize":
			read = e.readNormalize
		default:
			return wrong
		}

		// A push takes only folders with such names along.
		dir := cmp.Or(one.path, fmt.Sprint(i+1, "_", one.kind))
		if usual, _ := path.Match("[1-9]_"+one.kind, dir); !usual {
			return fmt.Errorf("%s: expected a folder such as %d_%s, got %.60q", modulesFile, i+1, one.kind, dir)
		}
		if err := read(m, dir); err != nil {
			return err
		}
	}
	return nil
}

// modeList is a pooling mode, or a list of them.
type modeList []string

func (l *modeList) UnmarshalJSON(text []byte) error {
	if text[0] == '"' {
		text = slices.Concat([]byte("["), text, []byte("]"))
	}
	return json.Unmarshal(text, (*[]string)(l))
}

func (e *Embedder) readPooling(m *Model, dir string) error {
	file := path.Join(dir, configFile)
	var modes modeList
	withPrompt := true
	known := keys{
		"pooling_mode": &modes, "include_prompt": &withPrompt, "embedding_dimension": nil, "word_embedding_dimension": nil,
	}
	older := map[string]*bool{}
	for key, mode := range poolingKeys {
		older[mode] = new(bool)
		known[key] = older[mode]
	}
	if err := m.read.optional(file, &known); err != nil {
		return err
	}
	for mode, on := range older {
		if *on && !slices.Contains(modes, mode) {
			modes = append(modes, mode)
		}
	}

	if len(modes) != 1 || poolings[modes[0]] == nil {
		slices.Sort(modes)
		return fmt.Errorf("%s: expected one pooling mode of mean, cls, max and lasttoken, got %.60q", file, modes)
	}
	e.pooling = modes[0]
	for _, prompt := range m.Prompts {
		if prompt.Prefix != "" && !withPrompt {
			return fmt.Errorf("%s: include_prompt false is not supported", file)
		}
	}
	return nil
}

// layerKeys returns the keys of a layer that takes the text's vector and replaces it.
func layerKeys() keys {
	vector := only(`"sentence_embedding"`)
	return keys{"module_input_name": vector, "module_output_name": vector}
}

func (e *Embedder) readNormalize(m *Model, dir string) error {
	e.layers = append(e.layers, Normalize)
	e.normalized = true
	return m.read.optional(path.Join(dir, configFile), new(layerKeys()))
}

func (e *Embedder) readDense(m *Model, dir string) error {
	layer, err := readDense(m.read, dir, e.Width)
	if err != nil {
		return err
	}
	e.layers = append(e.layers, layer.apply)
	e.dense++
	e.Width = len(layer.bias)
	e.normalized = false
	return nil
}

// Embed returns the vector of a text. It overwrites tokens, which holds their vectors without padding. If dimensions is
// not 0, the result has that many values, and is normalized after it is cut, as at OpenAI.
func (e *Embedder) Embed(tokens []float64, dimensions int) []float64 {
	vector := tokens
	if e.pooling != "" {
		vector = poolings[e.pooling](tokens, e.tokenWidth)
	}
	for _, layer := range e.layers {
		vector = layer(vector)
	}
	vector = vector[:cmp.Or(dimensions, e.Width)]
	if dimensions > 0 && e.normalized {
		return Normalize(vector)
	}
	return vector
}

func (e *Embedder) String() string {
	if e.pooling == "" {
		return fmt.Sprintf("%d dimensions, comparable with photos", e.Width)
	}
	text := fmt.Sprintf("%d dimensions, %s pooling", e.Width, e.pooling)
	if e.dense > 0 {
		text += fmt.Sprintf(", %d Dense", e.dense)
	}
	if e.normalized {
		text += ", normalized"
	}
	if e.truncated {
		text += ", truncated"
	}
	return text
}

// Normalize scales a vector to length 1 in place, and returns it.
func Normalize(vector []float64) []float64 {
	var squares float64
	for _, v := range vector {
		squares += v * v
	}
	return divide(vector, max(math.Sqrt(squares), 1e-12))
}

func divide(vector []float64, divisor float64) []float64 {
	for i := range vector {
		vector[i] /= divisor
	}
	return vector
}
