package worker

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"math"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/embedding"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/tokenizer"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

const embeddingsPath = "/v1/embeddings"

// Tokens per run, including padding. On a CPU, larger batches are slower because they leave the cache.
const (
	cpuBatchTokens = 256
	gpuBatchTokens = 16384
)

// paddingShare limits the padding in a run to this fraction of a full batch. More would cost more than another run.
const paddingShare = 16

// padTo is the multiple to which a request's last batch is padded, so that small requests can share a run.
const padTo = 4

// Inputs of a text model. Only the first is required.
const (
	idsInput  = "input_ids"
	maskInput = "attention_mask"
	typeInput = "token_type_ids"
)

var errNoText = errors.New("it needs the input input_ids, the output last_hidden_state or token_embeddings, " +
	"and tokenizer.json in its folder")

// textModel describes how a model embeds texts.
type textModel struct {
	*embedding.Settings
	output      string // token vectors: [texts, tokens, width]
	width       int
	batchTokens int // tokens per run; 0 if each text runs alone, without padding
}

// resolveText sets m.text, or m.noText if the model cannot embed texts. It still serves tensors then.
func (m *model) resolveText(ctx context.Context) {
	delete(m.metadata.Properties, openai.EmbeddingProperty)
	if m.text, m.noText = m.loadText(ctx); m.noText == nil {
		m.metadata.Properties[openai.EmbeddingProperty] = fmt.Sprintf("%d dimensions, %s", m.text.width, m.text.Settings)
	}
}

func (m *model) loadText(ctx context.Context) (*textModel, error) {
	i := slices.IndexFunc(m.metadata.Outputs, func(t oip.TensorMetadata) bool {
		return t.Name == "last_hidden_state" || t.Name == "token_embeddings"
	})
	if i < 0 || !hasPort(m.metadata.Inputs, idsInput) || m.sequences != nil {
		return nil, errNoText
	}
	settings, err := embedding.Load(func(name string) ([]byte, error) { return m.readBeside(name, tokenizer.MaxFile+1) })
	if errors.Is(err, fs.ErrNotExist) {
		return nil, errNoText
	}
	if err != nil {
		return nil, err
	}
	for _, in := range m.metadata.Inputs {
		known := in.Name == idsInput || in.Name == maskInput || in.Name == typeInput
		integer := in.Datatype == oip.INT64 || in.Datatype == oip.INT32
		if !known || !integer || !slices.Equal(in.Shape, []int64{-1, -1}) {
			return nil, fmt.Errorf("input %q: expected %s, %s or %s, as integers with two variable dimensions",
				errtext.Clip(in.Name), idsInput, maskInput, typeInput)
		}
	}

	t := &textModel{Settings: settings, output: m.metadata.Outputs[i].Name}
	ids, err := t.Tokenizer.Encode("a", t.MaxTokens)
	if err != nil {
		return nil, err
	}
	vectors, err := m.probeText(ctx, t, len(ids), ids)
	if err != nil {
		return nil, err
	}
	t.width = len(vectors[0])
	return t, nil
}

// describeForOpenAI returns nil unless the model is loaded and embeds texts.
func (w *worker) describeForOpenAI(name string) *openai.Model {
	if d, err := w.describe(name, ""); err != nil || d.Properties[openai.EmbeddingProperty] == "" {
		return nil
	}
	return openai.NewModel(name, 0)
}

// batchingSummary explains how the model batches. Texts do not use the batch size of tensors.
func (m *model) batchingSummary() string {
	tensors := m.batcher.summary()
	if m.text == nil {
		return tensors
	}
	texts := "each text runs alone"
	if m.text.batchTokens > 0 {
		texts = fmt.Sprintf("texts run in batches of up to %d tokens", m.text.batchTokens)
	}
	if tensors == "" {
		return texts
	}
	return texts + "; for tensors: " + tensors
}

// textWarnings returns what the person who pushes a text model should know.
func (m *model) textWarnings() []string {
	switch {
	case m.text != nil && m.text.Guessed:
		return []string{"texts are embedded with mean pooling and without normalization, because modules.json is " +
			"missing; if the model was trained otherwise, add the files of its sentence-transformers folder"}
	case m.noText != nil && !errors.Is(m.noText, errNoText):
		return []string{"the model takes tensors, but no texts: " + strings.ReplaceAll(m.noText.Error(), "\n", "; ")}
	}
	return nil
}

// textInputs returns the model's inputs for texts that are padded to the given length.
func (m *model) textInputs(texts [][]int32, length int) (inputs []oip.Tensor) {
	for _, in := range m.metadata.Inputs {
		size := in.Datatype.Size()
		data := make([]byte, len(texts)*length*size)
		for row, ids := range texts {
			for i, id := range ids {
				switch at := (row*length + i) * size; in.Name {
				case idsInput:
					binary.LittleEndian.PutUint32(data[at:], uint32(id))
				case maskInput:
					data[at] = 1
				}
			}
		}
		inputs = append(inputs, oip.Tensor{
			Name: in.Name, Datatype: in.Datatype, Shape: []int64{int64(len(texts)), int64(length)}, Data: data,
		})
	}
	return inputs
}

// pool returns the first keep values of each text's vector, or all if keep is 0.
func (t *textModel) pool(out oip.Tensor, texts [][]int32, length, keep int) (vectors [][]float32, err error) {
	fits := len(out.Shape) == 3 && out.Shape[0] == int64(len(texts)) && out.Shape[1] == int64(length)
	if !fits || out.Shape[2] < int64(max(1, keep)) || len(out.Data) == 0 {
		return nil, fmt.Errorf("output %q: expected one vector per token, got shape %v", out.Name, out.Shape)
	}
	width := int(out.Shape[2])
	for _, ids := range texts {
		row := cutRows(&out, 1)
		values, err := row.Floats()
		if err != nil {
			return nil, err
		}
		vector := t.Pool(values[:len(ids)*width], width, cmp.Or(keep, width))
		if slices.ContainsFunc(vector, func(v float32) bool { return math.IsNaN(float64(v - v)) }) {
			return nil, oip.Errorf(http.StatusUnprocessableEntity, "the model's vector for a text is not finite")
		}
		vectors = append(vectors, vector)
	}
	return vectors, nil
}

// probeText embeds texts in one run, without the batcher.
func (m *model) probeText(ctx context.Context, t *textModel, length int, texts ...[]int32) ([][]float32, error) {
	outputs := []string{t.output}
	inputs, err := m.runner.Bind(m.textInputs(texts, length), outputs)
	if err != nil {
		return nil, err
	}
	result, err := m.runner.Run(ctx, inputs, outputs)
	if err != nil {
		return nil, err
	}
	defer result.Release()
	return t.pool(result.Outputs[0], texts, length, 0)
}

// decideTextBatching enables the batching of texts, unless padding or another text changes a vector.
func (m *model) decideTextBatching(ctx context.Context, log *slog.Logger) {
	if err := m.checkPadding(ctx); err != nil {
		log.Warn("texts are not batched", "model", m.metadata.Name, "reason", err)
		return
	}
	m.text.batchTokens = cpuBatchTokens
	if m.onNVIDIA() {
		m.text.batchTokens = gpuBatchTokens
	}
}

func (m *model) checkPadding(ctx context.Context) error {
	t := m.text
	short, err1 := t.Tokenizer.Encode("a cat", t.MaxTokens)
	long, err2 := t.Tokenizer.Encode("Prices rose by 12% in May, the bank said on Friday.", t.MaxTokens)
	if err := errors.Join(err1, err2); err != nil {
		return err
	}
	texts := [][]int32{short, long}
	together, err := m.probeText(ctx, t, min(t.MaxTokens, max(len(short), len(long))+padTo), texts...)
	if err != nil {
		return err
	}

	limit := exact.relative
	if m.roundsCoarsely(oip.FP32) {
		limit = coarse.relative
	}
	for i, ids := range texts {
		alone, err := m.probeText(ctx, t, len(ids), ids)
		if err != nil {
			return err
		}
		var distance, length float64
		for j, v := range alone[0][:min(len(alone[0]), len(together[i]))] {
			distance = math.Hypot(distance, float64(v-together[i][j]))
			length = math.Hypot(length, float64(v))
		}
		if distance > limit*length {
			return errors.New("padding or another text changes a text's vector")
		}
	}
	return nil
}

// nextBatch returns how many of the texts share a run, their padded length, and the rows that such a run may have. The
// texts must be sorted by descending length.
func (t *textModel) nextBatch(texts [][]int32, maxRows int) (count, length, rows int) {
	length = len(texts[0])
	if t.batchTokens == 0 {
		return 1, length, 1
	}
	padded := min(t.MaxTokens, (length+padTo-1)/padTo*padTo)
	rows = max(1, min(maxRows, t.batchTokens/padded))
	count = 1
	for padding := 0; count < min(rows, len(texts)); count++ {
		if padding += length - len(texts[count]); padding > t.batchTokens/paddingShare {
			break
		}
	}
	if count == len(texts) && count < rows {
		length = padded
	}
	return count, length, rows
}

// embed returns the first keep values of each text's vector. A request has at most one batch per instance in the queue,
// so that other requests get their turn. The timings are those of the longest wait.
func (m *model) embed(ctx context.Context, texts [][]int32, keep int) ([][]float32, timings, error) {
	order := make([]int, len(texts))
	for i := range order {
		order[i] = i
	}
	slices.SortStableFunc(order, func(a, b int) int { return len(texts[b]) - len(texts[a]) })
	sorted := make([][]int32, len(texts))
	for i, from := range order {
		sorted[i] = texts[from]
	}

	vectors := make([][]float32, len(texts))
	start := time.Now()
	var mu sync.Mutex
	var total timings
	group, runCtx := errgroup.WithContext(ctx)
	group.SetLimit(m.batcher.policy.instances)
	for len(sorted) > 0 && runCtx.Err() == nil {
		count, length, rows := m.text.nextBatch(sorted, int(m.batcher.policy.maxRows))
		part, places := sorted[:count], order[:count]
		sorted, order = sorted[count:], order[count:]
		group.Go(func() error {
			j, err := m.job(&oip.Request{Inputs: m.textInputs(part, length)})
			if err != nil {
				return err
			}
			j.outputs = []string{m.text.output}
			j.textRows = int64(rows)
			result, t, err := m.infer(runCtx, j)
			if err != nil {
				return err
			}
			defer result.release()
			pooled, err := m.text.pool(result.outputs[0], part, length, keep)

			mu.Lock()
			defer mu.Unlock()
			total.queue = max(total.queue, t.queue)
			for i, v := range pooled {
				vectors[places[i]] = v
			}
			return err
		})
	}
	err := group.Wait()
	total.compute = time.Since(start) - total.queue
	return vectors, total, cmp.Or(err, context.Cause(ctx))
}

// tokenize returns the token IDs of each input and their total number. Any error is the client's, unless ctx is done.
func (t *textModel) tokenize(ctx context.Context, r *openai.EmbeddingRequest) (texts [][]int32, total int, err error) {
	prompt, known := t.Prompts[r.PromptName]
	if r.PromptName == "" {
		prompt = t.DefaultPrompt
	} else if !known {
		return nil, 0, oip.Errorf(http.StatusBadRequest, "prompt_name: expected one of %q, got %q",
			slices.Sorted(maps.Keys(t.Prompts)), errtext.Clip(r.PromptName))
	}

	unknown := func(id int32) bool { return id < 0 || int(id) >= t.Tokenizer.Size() }
	for i, in := range r.Input {
		if ctx.Err() != nil {
			return nil, 0, context.Cause(ctx)
		}
		ids := in.Tokens
		if ids == nil {
			if ids, err = t.Tokenizer.Encode(prompt+in.Text, t.MaxTokens); err != nil {
				return nil, 0, oip.Errorf(http.StatusBadRequest, "input %d: %v", i, err)
			}
		}
		if len(ids) == 0 || len(ids) > t.MaxTokens || slices.ContainsFunc(ids, unknown) {
			return nil, 0, oip.Errorf(http.StatusBadRequest,
				"input %d: expected 1 to %d token IDs below %d, from this model's tokenizer: send text instead",
				i, t.MaxTokens, t.Tokenizer.Size())
		}
		texts = append(texts, ids)
		total += len(ids)
	}
	return texts, total, nil
}

// checkEmbedding returns the number of dimensions that a valid request asks for.
func (m *model) checkEmbedding(r *openai.EmbeddingRequest) (int, error) {
	switch {
	case m.text == nil:
		return 0, oip.Errorf(http.StatusBadRequest, "model %q does not embed texts: %v",
			m.metadata.Name, cmp.Or(m.noText, errNoText))
	case len(r.Input) == 0:
		return 0, oip.Errorf(http.StatusBadRequest, "input: expected at least one text")
	case !slices.Contains([]string{"", "float", "base64"}, r.EncodingFormat):
		return 0, oip.Errorf(http.StatusBadRequest, "encoding_format: expected float or base64, got %q",
			errtext.Clip(r.EncodingFormat))
	case r.Dimensions == nil:
		return m.text.width, nil
	case *r.Dimensions < 1 || *r.Dimensions > m.text.width:
		return 0, oip.Errorf(http.StatusBadRequest, "dimensions: expected 1 to %d, got %d", m.text.width, *r.Dimensions)
	}
	return *r.Dimensions, nil
}

// embedHTTP serves OpenAI's embeddings call, and returns the model's name. If it returns an error, nothing has been
// written. It stores the request's span in ids.
func (w *worker) embedHTTP(x *http1.Exchange, ids *tracing.IDs) (name string, err error) {
	// Upper bounds of the memory that a request takes, in bytes.
	const perBodyByte, perValue = 8, 32

	start := time.Now()
	in := bufferFor(x.ContentLength())
	defer putBuffer(in)
	var held int64
	defer func() { w.bodies.release(held) }()
	reserve := func(n int) error {
		more := min(int64(n), w.bodies.limit-held) // a large request can still run alone
		err := w.bodies.reserve(more)
		if err == nil {
			held += more
		}
		return err
	}
	if err := w.readBody(x, in, &held); err != nil {
		return "", err
	}
	if err := reserve(perBodyByte * len(*in)); err != nil {
		return "", err
	}
	var r openai.EmbeddingRequest
	if err := json.Unmarshal(*in, &r); err != nil {
		return "", oip.Errorf(http.StatusBadRequest, "invalid embeddings request: %.200s", err.Error())
	}

	name, version, _ := strings.Cut(r.Model, ":")
	s, m, err := w.repository.find(name, version)
	if err != nil {
		return name, err
	}
	defer m.life.RUnlock()
	span := w.trace(s, start, ids.Request, x.Header(tracing.Parent), x.Header(tracing.State))
	ids.Span = span
	defer func() {
		if err != nil {
			s.stats.failedWith(err, time.Since(start))
		}
		span.End(err)
	}()
	ctx, cancel, err := requestContext(x, start)
	if err != nil {
		return name, err
	}
	defer cancel()
	keep, err := m.checkEmbedding(&r)
	if err == nil {
		err = reserve(len(r.Input) * (keep*perValue + 4*m.text.MaxTokens))
	}
	if err != nil {
		return name, err
	}
	texts, tokens, err := m.text.tokenize(ctx, &r)
	if err != nil {
		return name, err
	}

	prepared := time.Since(start)
	vectors, t, err := m.embed(span.NewContext(ctx), texts, keep)
	if err != nil {
		return name, err
	}
	t.input = prepared
	executed := time.Now()

	body, _ := json.Marshal(r.Response(vectors, tokens)) // cannot fail: all numbers are finite
	x.SetHeader("Content-Type", "application/json")
	x.SetHeader(oip.HeaderQueueTime, strconv.FormatInt(t.queue.Microseconds(), 10))
	_ = x.Respond(http.StatusOK, body) // fails only if the client has disconnected
	t.output = time.Since(executed)
	t.addToSpan(span, start)
	s.stats.succeeded(int64(len(texts)), t)
	s.stats.sent(t.output)
	return name, nil
}
