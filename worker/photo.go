package worker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"image"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/photo"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

// maxSettingsFile limits the size of a file with image settings, in bytes.
const maxSettingsFile = 8 << 20

// resolveImages finds the model's image settings, and adds them to its metadata.
func (m *model) resolveImages() (err error) {
	read := func(name string) ([]byte, error) { return m.readBeside(name, maxSettingsFile) }
	overrides := map[string]string{}
	for key, p := range m.config.Parameters {
		if strings.HasPrefix(key, modelconfig.ImagePrefix) {
			overrides[key] = p.GetStringValue()
		}
	}

	m.record, err = vision.Resolve(&m.metadata, read, overrides)
	if errors.Is(err, vision.ErrNoImages) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("%s: image settings: %s", m.file, strings.ReplaceAll(err.Error(), "\n", "; "))
	}
	if m.record.Postprocess.Task == task.Classify {
		m.labels[m.record.Postprocess.Output] = m.record.Labels
	}
	return nil
}

// hasImage reports whether a request holds an image file instead of the model's inputs. Features may follow it.
func (m *model) hasImage(r *oip.Request) bool {
	return vision.HasImage(r) && (len(r.Inputs) == 1 || m.takesFeatures())
}

func (m *model) takesFeatures() bool { return m.metadata.Properties[vision.KeyFeatures] != "" }

// photoHandler returns the task that answers a request for the given one, which may be empty. It returns a client error
// unless the model takes images for it.
func (m *model) photoHandler(asked string) (string, task.Handler, error) {
	if err := m.checkTakesImages(); err != nil {
		return "", nil, err
	}
	own := m.record.Postprocess.Task
	if asked == "" || slices.Contains(m.record.Postprocess.Traits().AlsoAnswers, asked) {
		asked = own
	}

	name := m.metadata.Name
	handler, err := m.tasks.Handler(asked)
	switch {
	case errors.Is(err, task.ErrUnsuited) || !slices.Contains(vision.Tasks, asked):
		return "", nil, oip.Errorf(http.StatusUnprocessableEntity,
			"the task of model %q is %s, not %s: use /v1/models/%[1]s/%[2]s", name, own, errtext.Clip(asked))
	case err != nil:
		return "", nil, oip.Errorf(http.StatusUnprocessableEntity,
			"model %q does not answer the task %s: %v", name, asked, err)
	}
	return asked, handler, nil
}

func (m *model) checkTakesImages() error {
	name := m.metadata.Name
	in := m.metadata.Inputs
	switch why := m.metadata.Properties[vision.KeyRefusal]; {
	case why != "":
		return oip.Errorf(http.StatusUnprocessableEntity, "model %q takes tensors, but no images: %s", name, why)
	case m.record == nil && len(in) == 1 && in[0].Datatype == oip.BYTES:
		return oip.Errorf(http.StatusUnprocessableEntity,
			"model %q takes raw files and has no image settings: send the file to /v2/models/%[1]s/infer with the "+
				"header %[2]s: 0", name, oip.HeaderLength)
	case m.record == nil:
		return oip.Errorf(http.StatusUnprocessableEntity,
			"model %q takes no images: push or serve it with --image-size, --mean, --std, --resize and --labels set to "+
				"the values used in training", name)
	}
	return nil
}

// runImage is like runModel, for a request that holds an image file; see vision.ImageInput.
func (w *worker) runImage(ctx context.Context, m *model, r *oip.Request) (_ reply, t timings, err error) {
	start := time.Now()
	asked, options, err := vision.ParseParameters(r.Parameters)
	if err != nil {
		return reply{}, t, err
	}
	name, handler, err := m.photoHandler(asked)
	if err != nil {
		return reply{}, t, err
	}
	if options, err = m.record.PhotoSettings().Resolve(name, options); err != nil {
		return reply{}, t, err
	}
	files, err := r.Inputs[0].ByteStrings()
	if err != nil || len(files) != 1 {
		return reply{}, t, oip.Errorf(http.StatusBadRequest, "input %q: expected one file, as BYTES of shape [1], got %s %v",
			vision.ImageInput, r.Inputs[0].Datatype, r.Inputs[0].Shape)
	}

	// A small file can become a large tensor, so the tensor counts as part of the body. Reserve its usual size first, so
	// that no time goes into decoding a photo for which there is no room.
	pre := &m.record.Preprocess
	memory := reservation{budget: w.bodies}
	defer memory.release()
	reserve := func(size image.Point) error {
		return memory.add(int64(m.record.Rows()*photo.TensorBytes(pre, size)) - memory.held)
	}
	if err := reserve(image.Pt(cmp.Or(pre.Width, pre.Shorter), cmp.Or(pre.Height, pre.Shorter))); err != nil {
		return reply{}, t, err
	}
	var pixels oip.Tensor
	defer func() { m.photos.put(pixels.Data) }()
	im, err := w.repository.decoders.View(ctx, files[0], pre, reserve, func(im photo.Image) {
		pixels = photo.TensorIn(m.photos.get(m.record.Rows()*photo.TensorBytes(pre, im.Size)), pre, im)
	})
	if err != nil {
		return reply{}, t, err
	}
	in := &task.Input{Photo: m.record.Photo(pixels, im.Original, options)}
	in.Photo.Inputs = append(in.Photo.Inputs, r.Inputs[1:]...)

	if len(r.Outputs) == 1 && r.Outputs[0].Name == vision.TensorsOutput {
		pixels.Data = nil // the reply keeps it
		a, err := memory.keepFor(in.Photo.Inputs)
		return a, t, err
	}

	work, err := handler.Prepare(ctx, in)
	if err != nil {
		return reply{}, t, err
	}
	if work.Close != nil {
		defer work.Close()
	}
	prepared := time.Since(start)
	if t, err = m.perform(ctx, work, r.Parameters, func(*task.Run) {}); err != nil {
		return reply{}, t, err
	}
	t.input = prepared
	w.recordDecoderWait(m, im.Waited, time.Since(start))
	result := work.Answer().Photo
	if im.Warning != "" {
		result.Warnings = append(result.Warnings, im.Warning)
	}
	outputs, err := requestedOutputs(result.Tensors(), r.Outputs)
	if err != nil {
		return reply{}, t, err
	}
	a, err := memory.keepFor(outputs)
	return a, t, err
}

// recordDecoderWait records how much of its total time a photo has waited for a decoder.
func (w *worker) recordDecoderWait(m *model, waited, total time.Duration) {
	m.batcher.stats.decoderWait.Add(int64(waited))
	if w.repository.shortage.observe(time.Now(), waited, total) {
		w.log.Warn("decoders limit the throughput", "model", m.metadata.Name, "decoders", w.config.Decoders,
			"reason", vision.DecoderShortage)
	}
}

// keepFor returns a reply that takes over the reservation, resized for its outputs. Masks and depths can take far more
// memory than the photo did.
func (r *reservation) keepFor(outputs []oip.Tensor) (reply, error) {
	const copies = 4 // the outputs, the result that they are decoded to, and its JSON
	size := -int(r.held)
	for _, t := range outputs {
		size += copies * len(t.Data)
	}
	if err := r.addEstimate(size); err != nil {
		return reply{}, err
	}
	a := reply{outputs: outputs, memory: *r}
	r.held = 0
	return a, nil
}

// decodedImages counts the bytes of the images that the steps of one ensemble run have decoded. Any later step may keep
// their pixels, so they count as part of a body until the run's outputs are released.
type decodedImages struct {
	bodies *budget
	held   atomic.Int64
}

// decodedImagesKey is the context key for the *decodedImages of a run.
type decodedImagesKey struct{}

func (d *decodedImages) release() { d.bodies.release(d.held.Swap(0)) }

// decodeFullSize decodes an image for a step of the ensemble run that ctx belongs to.
func (r *repository) decodeFullSize(ctx context.Context, file []byte, maxPixels int) (photo.Image, error) {
	images := ctx.Value(decodedImagesKey{}).(*decodedImages)
	return r.decoders.Decode(ctx, file, nil, maxPixels, func(size image.Point) error {
		need := int64(3 * size.X * size.Y)
		err := images.bodies.reserve(need)
		if err == nil {
			images.held.Add(need)
		}
		return err
	})
}

// requestedOutputs returns the requested outputs in order, or all if none are requested.
func requestedOutputs(all []oip.Tensor, requested []oip.Output) ([]oip.Tensor, error) {
	var names, wanted []string
	for _, t := range all {
		names = append(names, t.Name)
	}
	for _, o := range requested {
		if !slices.Contains(names, o.Name) || o.Classes > 0 {
			return nil, oip.Errorf(http.StatusBadRequest, "output %q: with input %q, the outputs are %q, without classification",
				errtext.Clip(o.Name), vision.ImageInput, names)
		}
		wanted = append(wanted, o.Name)
	}
	return selectOutputs(all, wanted), nil
}

// readBeside returns up to limit bytes of a settings file that belongs to the model's ONNX file.
func (m *model) readBeside(name string, limit int64) ([]byte, error) {
	dir := filepath.Dir(m.path)
	nested := filepath.Base(dir) == "onnx" || versionOf(filepath.Base(dir)) > 0 // the layouts of Hugging Face and Triton
	f, err := os.Open(filepath.Join(dir, name))
	if errors.Is(err, fs.ErrNotExist) && nested {
		f, err = os.Open(filepath.Join(filepath.Dir(dir), name))
	}
	if err != nil {
		return nil, errors.Unwrap(err) // do not reveal the server's paths to clients
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, limit))
}
