package engine

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

const (
	weightsFile = "model.safetensors"
	indexFile   = "model.safetensors.index.json"
	adapterFile = "adapter_config.json"

	// transformersName is the model's path, which `transformers serve` also takes for its name.
	transformersName = "./"
	// enginePython holds the versions for which the pinned packages have wheels.
	enginePython = ">=3.11,<3.14"
)

// modelConfig is a config.json of transformers. Families of models differ in their keys, and in the types of values.
type modelConfig map[string]any

// notFinite matches values that Python writes, and that JSON lacks.
var notFinite = regexp.MustCompile(`-?\b(Infinity|NaN)\b`)

func (d *draft) readConfig(ctx context.Context) error {
	text, err := d.readStart(ctx, "config.json", 8*maxSmallFile)
	if err != nil || text == nil {
		return err
	}
	err = json.Unmarshal(notFinite.ReplaceAll(text, []byte("null")), &d.config)
	if err != nil && d.find(".safetensors") != nil {
		return invalid("config.json: %v", err)
	}
	return nil
}

// number returns the first of some settings that the text model has, or 0.
func (c modelConfig) number(keys ...string) float64 {
	text, _ := c["text_config"].(map[string]any)
	for _, settings := range []modelConfig{text, c} {
		for _, key := range keys {
			if n, _ := settings[key].(float64); n >= 1 {
				return min(n, maxNumber)
			}
		}
	}
	return 0
}

func (c modelConfig) text(key string) string {
	s, _ := c[key].(string)
	return s
}

func (c modelConfig) heads() float64 {
	return max(c.number("num_attention_heads", "n_head", "n_heads", "decoder_attention_heads"), 1)
}

func (c modelConfig) width() float64   { return c.number("hidden_size", "n_embd", "d_model") }
func (c modelConfig) isWhisper() bool  { return c.text("model_type") == "whisper" }
func (c modelConfig) seesImages() bool { return c["vision_config"] != nil }

// cachedPerToken returns how many numbers a token adds to the cache.
func (c modelConfig) cachedPerToken() float64 {
	layers := c.number("num_hidden_layers", "n_layer", "n_layers", "num_layers", "decoder_layers")
	size := cmp.Or(c.number("head_dim"), c.width()/c.heads())
	return 2 * layers * cmp.Or(c.number("num_key_value_heads"), c.heads()) * size
}

// generates reports whether the folder holds a language model or Whisper. An embedding model can have the same class.
func (d *draft) generates() bool {
	classes, _ := d.config["architectures"].([]any)
	if len(classes) == 0 || d.has("modules.json") {
		return false
	}
	class, _ := classes[0].(string)
	if strings.HasSuffix(class, "ForConditionalGeneration") {
		return d.config.isWhisper() || d.config.seesImages()
	}
	return strings.HasSuffix(class, "ForCausalLM") || strings.HasSuffix(class, "LMHeadModel")
}

// hasSafetensors is false beside an adapter: transformers would apply it, and vLLM would not.
func (d *draft) hasSafetensors() bool {
	return d.generates() && (d.has(weightsFile) || d.has(indexFile)) && !d.has(adapterFile)
}

// planSafetensors does what vLLM and transformers have in common. It returns the weights' size and the chat template.
func (d *draft) planSafetensors(ctx context.Context) (weights float64, template string, _ error) {
	var index struct {
		Parts map[string]string `json:"weight_map"`
	}
	var settings struct {
		Template json.RawMessage `json:"chat_template"`
		AutoMap  json.RawMessage `json:"auto_map"`
	}
	for _, f := range []struct {
		name string
		into any
	}{{indexFile, &index}, {"tokenizer_config.json", &settings}, {"chat_template.json", &settings}} {
		text, err := d.read(ctx, f.name, maxIndex)
		if err != nil {
			return 0, "", err
		}
		if err := json.Unmarshal(notFinite.ReplaceAll(text, []byte("null")), f.into); err != nil && d.has(f.name) {
			return 0, "", invalid("%s: %v", f.name, err)
		}
	}
	jinja, err := d.read(ctx, "chat_template.jinja", maxSmallFile)
	if err != nil {
		return 0, "", err
	}
	template = cmp.Or(string(jinja), strings.TrimPrefix(string(settings.Template), "null"))

	parts := []string{weightsFile}
	if !d.has(weightsFile) {
		parts = append(slices.Compact(slices.Sorted(maps.Values(index.Parts))), indexFile)
	}
	if err := d.keepParts(parts); err != nil {
		return 0, "", err
	}
	if err := d.keepSettings(d.config["auto_map"] != nil || settings.AutoMap != nil); err != nil {
		return 0, "", err
	}

	d.Program.Packages.Version = cmp.Or(d.Packages.Version, enginePython)
	d.Summary = "a language model"
	if d.config.isWhisper() {
		d.Summary = "Whisper"
		d.Program.Trial = silenceTrial()
	} else {
		d.tryText(template != "")
	}
	if err := d.takeNumbers(map[string]*int{"--max-model-len": &d.Context, "--max-num-seqs": &d.Slots}); err != nil {
		return 0, "", err
	}
	limit := d.config.number("max_position_embeddings", "n_positions", "max_target_positions", "max_seq_len")
	if err := d.chooseContext(limit); err != nil {
		return 0, "", err
	}
	d.pass("--max-model-len", d.Context)
	weights = d.sizeOf(parts)
	d.Summary += fmt.Sprintf(" for %s: %.0f MiB of weights, and %d tokens of context",
		d.Program.Engine, weights/mib, d.Context)
	return weights, template, nil
}

// keepSettings selects the small files beside the weights, and the model's code if the user trusts it.
func (d *draft) keepSettings(hasCode bool) error {
	for _, file := range d.find(".json .txt .model .jinja .tiktoken") {
		isBeside := !strings.Contains(strings.TrimPrefix(file, "additional_chat_templates/"), "/")
		if isBeside && !strings.Contains(file, ".index.") {
			d.Files = append(d.Files, file)
		}
	}
	if d.TrustRemoteCode {
		d.Files = append(d.Files, d.find(".py")...)
		d.pass("--trust-remote-code")
	} else if hasCode && d.Engine == "" {
		return invalid("the model brings Python code of its own (auto_map): read it and add --trust-remote-code, or add "+
			"--engine %s to try without that code", d.Program.Engine)
	}
	// Without a vocabulary, transformers makes up an empty one.
	hasVocabulary := slices.ContainsFunc(d.Files, vocabularyFile.MatchString)
	if !hasVocabulary && !d.TrustRemoteCode {
		return invalid("the model has no tokenizer.json: save its tokenizer beside the weights, with save_pretrained")
	}
	return nil
}

var vocabularyFile = regexp.MustCompile(`^(tokenizer\.json|tekken\.json|vocab\..*|.*\.model|.*\.tiktoken)$`)

func (d *draft) planTransformers(ctx context.Context) error {
	c := d.config
	if c["quantization_config"] != nil && d.Engine == "" {
		return invalid("the model is quantized for GPUs: add --gpus 1, or deploy a GGUF file or the original model")
	}
	weights, _, err := d.planSafetensors(ctx)
	if err != nil {
		return err
	}
	p := &d.Program
	p.Name = transformersName
	d.Slots = cmp.Or(d.Slots, 1) // it generates one answer at a time
	d.warnOf("--continuous-batching --compile --api-server-count")

	tokens := float64(d.Context)
	switch {
	case c.isWhisper():
		d.requirements = append(d.requirements, "python-multipart==0.0.37", "soundfile==0.14.0", "soxr==1.2.0")
		d.notice("transformers transcribes only the first 30 seconds of a recording. Split longer ones, or add --gpus 1.")
		tokens += c.number("max_source_positions")
	case c.seesImages():
		d.requirements = append(d.requirements, "pillow==13.0.0", "torchvision==0.29.2")
	}
	if !d.has("tokenizer.json") {
		d.requirements = append(d.requirements, "sentencepiece==0.2.3", "protobuf==7.37.1")
	}

	device, dtype := "cpu", "float32" // most CPUs are slow with 16 bits
	if d.GPUs > 0 {
		device, dtype = "auto", "auto"
	}
	loaded, width := d.chooseType(dtype, weights)
	d.pass("--device", device)
	// The cache grows by copying, and a prompt is read in one step.
	model := loaded + tokens*width*(2*c.cachedPerToken()+32*c.width())
	p.MemoryMiB = reserve(1.5*gib + model) // two processes import PyTorch
	if d.GPUs > 0 {
		p.Env["PYTORCH_CUDA_ALLOC_CONF"] = "per_process_memory_fraction:{gpu_share}"
		p.GPUMemoryMiB = reserve(gib + model)
		p.MemoryMiB = reserve(3*gib + min(weights, 2*gib))
	}
	return nil
}

// chooseType passes --dtype. It returns the size of the loaded weights, and the bytes of a number.
func (d *draft) chooseType(usual string, weights float64) (loaded, width float64) {
	chosen, _ := d.take("--dtype")
	chosen = cmp.Or(chosen, usual)
	d.pass("--dtype", chosen)
	widths := map[string]float64{"float32": 4, "float": 4, "float16": 2, "bfloat16": 2, "half": 2}
	stored := cmp.Or(widths[d.config.text("dtype")], widths[d.config.text("torch_dtype")], 2)
	width = cmp.Or(widths[chosen], stored)
	return weights * width / stored, width
}

func (d *draft) planVLLM(ctx context.Context) error {
	weights, template, err := d.planSafetensors(ctx)
	if err != nil {
		return err
	}
	c := d.config
	gpus := max(math.Ceil(d.GPUs), 1)
	kvHeads := cmp.Or(c.number("num_key_value_heads"), c.heads())
	if math.Mod(c.heads(), gpus) != 0 || math.Mod(max(kvHeads, gpus), min(kvHeads, gpus)) != 0 {
		return invalid("vLLM cannot divide %.0f attention heads, with %.0f for keys, among %.0f GPUs: set --gpus to a "+
			"divisor of both", c.heads(), kvHeads, gpus)
	}
	d.Slots = cmp.Or(d.Slots, 32)
	d.pass("--max-num-seqs", d.Slots)
	d.warnOf("--cpu-offload-gb --kv-offloading-size --mm-processor-cache-gb --speculative-config --api-server-count")

	host := (2 + 3*gpus) * gib
	if c.isWhisper() || c.seesImages() {
		d.pass("--mm-processor-cache-gb", 0.5) // in each of two processes
		host += 2 * gib
	}
	if c.isWhisper() {
		d.requirements[0] = strings.Replace(d.requirements[0], "==", "[audio]==", 1)
	}
	chosen, _ := d.take("--tool-call-parser")
	if parser := cmp.Or(chosen, toolParser(template)); parser != "" {
		d.pass("--enable-auto-tool-choice", "--tool-call-parser", parser)
	} else if strings.Contains(template, "tools") {
		d.notice("The model's format for tool calls is unknown. To use tools, add: -- --tool-call-parser NAME")
	}

	// vLLM needs room for one conversation, and fills the rest of its share with more.
	loaded, width := d.chooseType("auto", weights)
	conversation := float64(d.Context) * c.cachedPerToken() * width
	if d.GPUs == 0 {
		cache := math.Ceil(2 * conversation / gib)
		d.Program.Env["VLLM_CPU_KVCACHE_SPACE"] = fmt.Sprint(cache)
		d.Program.MemoryMiB = reserve(host + loaded + cache*gib)
		return nil
	}
	d.pass("--tensor-parallel-size", "{gpus}", "--gpu-memory-utilization", "{gpu_share}")
	d.Program.GPUMemoryMiB = reserve((loaded + conversation + 1.5*gib*gpus) / 0.9)
	d.Program.MemoryMiB = reserve(host)
	return nil
}

// toolParser returns vLLM's name for the format in which a chat template writes tool calls, or "".
func toolParser(template string) string {
	for _, format := range []struct{ parser, marker string }{
		{"seed_oss", "<seed:tool_call>"},
		{"qwen3_coder", "<parameter="},
		{"glm45", "<arg_key>"},
		{"hermes", "<tool_call>"},
		{"mistral", "[TOOL_CALLS]"},
		{"openai", "<|channel|>commentary"},
		{"llama3_json", "<|start_header_id|>ipython"},
	} {
		if strings.Contains(template, format.marker) {
			return format.parser
		}
	}
	return ""
}

// silenceTrial returns a request to transcribe an eighth of a second of silence.
func silenceTrial() *cluster.TrialRequest {
	const field = "--trial\r\nContent-Disposition: form-data; name="
	var body bytes.Buffer
	body.WriteString(field + "\"model\"\r\n\r\n{name}\r\n")
	body.WriteString(field + "\"file\"; filename=\"trial.wav\"\r\nContent-Type: audio/wav\r\n\r\n")
	// 4,096 bytes of 16-bit samples, in one channel at 16 kHz.
	body.WriteString("RIFF\x24\x10\x00\x00WAVEfmt \x10\x00\x00\x00\x01\x00\x01\x00\x80\x3e\x00\x00\x00\x7d\x00\x00" +
		"\x02\x00\x10\x00data\x00\x10\x00\x00")
	body.Write(make([]byte, 4096))
	body.WriteString("\r\n--trial--\r\n")
	return &cluster.TrialRequest{
		Path: "/v1/audio/transcriptions", ContentType: "multipart/form-data; boundary=trial", Body: body.Bytes(),
	}
}
