package engine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

var ggufPart = regexp.MustCompile(`-\d{5}-of-(\d{5})\.gguf$`)

func (d *draft) planLlama(ctx context.Context) error {
	first, hasProjector, err := d.selectGGUF()
	if err != nil {
		return err
	}
	var h ggufHeader
	err = d.source.Read(ctx, first, func(r io.Reader) (err error) {
		h, err = readGGUF(r)
		return err
	})
	switch {
	case errors.Is(err, errGGUF):
		return invalid("%s is %v: download it again", first, errGGUF)
	case err != nil:
		return fmt.Errorf("read %s: %w", first, err)
	case h["general.type"].text == "adapter":
		return adapterRecipe.refusal(first)
	case h.isEncoder():
		return invalid("%s embeds or ranks texts, and llama.cpp can change such a model's answers: deploy an ONNX export "+
			"of the original model", first)
	case h["split.count"].number > 1 && !ggufPart.MatchString(first):
		return invalid("%s is one of several parts: give their folder, with names such as m-00001-of-00002.gguf", first)
	case h["block_count"].number == 0:
		return invalid("%s is not a language model: its architecture is %q", first, h["general.architecture"].text)
	}

	if d.Image != "" { // llama.cpp's own images keep the server in /app
		const script = `PATH="$PATH:/app" LD_LIBRARY_PATH="/app:$LD_LIBRARY_PATH" exec "$0" "$@"`
		d.Program.Command = append([]string{"sh", "-c", script}, d.Program.Command...)
	}
	d.tryText(h["tokenizer.chat_template"].text != "")
	d.warnOf("-md --model-draft --spec-draft-model -cmoe --cpu-moe -ncmoe --n-cpu-moe -nkvo --no-kv-offload " +
		"-ot --override-tensor --override-kv")
	return d.sizeLlama(h, hasProjector)
}

// selectGGUF selects the parts of the only model, and its projector for images and sound.
func (d *draft) selectGGUF() (first string, hasProjector bool, _ error) {
	var models, projectors []string
	for _, file := range d.find(".gguf") {
		name := strings.ToLower(path.Base(file))
		if slices.Contains(d.Files, file) || strings.HasPrefix(name, "imatrix") || strings.HasSuffix(name, ".imatrix.gguf") {
			continue
		}
		if strings.Contains(name, "mmproj") {
			projectors = append(projectors, file)
		} else {
			models = append(models, ggufPart.ReplaceAllString(file, "-00001-of-$1.gguf"))
		}
	}
	models = slices.Compact(models)
	if len(models) == 0 {
		return "", false, invalid("none of the GGUF files is a language model: add the one that they belong to")
	}
	for _, choices := range [][]string{models, projectors} {
		if len(choices) > 1 {
			return "", false, invalid("there are %d GGUF files to choose from (%.1500s): select one, as in --include '%s'",
				len(choices), strings.Join(choices, ", "), ggufPart.ReplaceAllString(choices[0], "-*"))
		}
	}

	first = models[0]
	parts := []string{first}
	if m := ggufPart.FindStringSubmatch(first); m != nil {
		count, _ := strconv.Atoi(m[1]) // five digits
		for i := 2; i <= min(count, len(d.paths)+1); i++ {
			parts = append(parts, fmt.Sprintf("%s-%05d-of-%s.gguf", strings.TrimSuffix(first, m[0]), i, m[1]))
		}
	}
	if err := d.keepParts(append(parts, projectors...)); err != nil {
		return "", false, err
	}
	d.pass("--model", "{dir}/"+first)
	for _, file := range projectors {
		d.pass("--mmproj", "{dir}/"+file)
	}
	return first, projectors != nil || slices.Contains(d.Args, "--mmproj"), nil
}

func (d *draft) keepParts(parts []string) error {
	for _, part := range parts {
		if !d.has(part) {
			return invalid("the model's part %.200q is missing: give a folder with all parts", part)
		}
	}
	d.Files = append(d.Files, parts...)
	return nil
}

// sizeLlama sets the context, the slots and the limits of all caches, and reserves their memory.
func (d *draft) sizeLlama(h ggufHeader, hasProjector bool) error {
	var (
		total       int // tokens of all slots
		promptCache = -1
		batch       = 512
		checkpoints = 2
	)
	err := d.takeNumbers(map[string]*int{
		"--ctx-size -c": &total, "--parallel -np": &d.Slots, "--cache-ram -cram": &promptCache,
		"--ubatch-size -ub": &batch, "--ctx-checkpoints --swa-checkpoints -ctxcp": &checkpoints,
	})
	if err != nil {
		return err
	}
	if total > 0 {
		d.Slots = cmp.Or(d.Slots, max(total/cmp.Or(d.Context, total), 1))
		d.Context = max(total/d.Slots, 1)
	}
	if err := d.chooseContext(h["context_length"].number); err != nil {
		return err
	}

	weights := d.sizeOf(d.Files)
	keys, values := h.cachedPerToken()
	perToken := keys*d.cacheWidth("--cache-type-k", "-ctk") + values*d.cacheWidth("--cache-type-v", "-ctv")
	tokens := 256 * math.Ceil(float64(d.Context)/256) // as the server pads them
	conversation := max(tokens*perToken+h.recurrentState(), 1)
	// By default, the conversations take no more memory than the weights.
	d.Slots = cmp.Or(d.Slots, int(max(min(max(weights, gib)/conversation, 4), 1)))
	if promptCache < 0 {
		promptCache = reserve(min(conversation, 2*gib))
	}
	d.pass("--parallel", d.Slots, "--ctx-size", d.Slots*d.Context, "--cache-ram", promptCache,
		"--ctx-checkpoints", checkpoints, "--ubatch-size", batch,
		"--threads-http", d.Slots+4) // health checks must get through

	slots := float64(d.Slots)
	vocabulary := h["tokenizer.ggml.tokens"].length
	activations := 4*h["embedding_length"].number + 3*h["feed_forward_length"].number + 2*tokens
	device := weights + slots*conversation + 4*float64(batch)*max(vocabulary, activations)
	if hasProjector {
		device += gib
	}
	window := min(h["attention.sliding_window"].number, tokens)
	saved := float64(checkpoints) * (window*perToken + h.recurrentState())
	host := 96*mib + 512*vocabulary + slots*saved
	if promptCache > 0 { // it always keeps one conversation, and adds another before it evicts any
		host += max(float64(promptCache)*mib, conversation+saved) + conversation + saved
	}

	if d.GPUs > 0 {
		d.pass("--fit-target", 256) // MiB to leave free
		d.Program.GPUMemoryMiB = reserve(device + 768*mib*math.Ceil(d.GPUs))
		d.Program.MemoryMiB = reserve(host + gib + min(weights, gib)) // CUDA's libraries, and the input's embeddings
	} else {
		d.pass("--fit", "off") // it would read the model twice, and compare with the whole machine's memory
		d.Program.MemoryMiB = reserve(host + device)
	}
	d.Summary = fmt.Sprintf("a GGUF model for llama.cpp: %.0f MiB of weights, and %.0f MiB for %d × %d tokens of context",
		weights/mib, slots*conversation/mib, d.Slots, d.Context)
	return nil
}

// cacheWidth returns the bytes of a number in the cache, whose type a flag can set.
func (d *draft) cacheWidth(flag, short string) float64 {
	kind, found := d.take(flag + " " + short)
	if found {
		d.pass(flag, kind)
	}
	return cmp.Or(map[string]float64{"f32": 4, "q8_0": 34.0 / 32, "q4_0": 18.0 / 32}[kind], 2)
}
