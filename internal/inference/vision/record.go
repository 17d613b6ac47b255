// Package vision describes how a model takes images. It never parses image files, which package photo does, and it
// leaves the model's outputs to package task. Three model properties hold the settings:
//
//	rxvision.preprocess   {"input":"images","width":28,"height":28,"channels":1,"layout":"NCHW",
//	                       "scale":0.00392156862745098,"mean":[0.286],"std":[0.353],
//	                       "order":"RGB","resize":"stretch","filter":"bilinear"}
//	rxvision.postprocess  {"task":"classify","output":"logits","activation":"softmax"}
//	rxvision.labels       ["T-shirt/top","Trouser",…]
//
// The properties come from the ONNX file's custom metadata. If it has none, they are derived from the metadata that
// Ultralytics writes, or else from the files that transformers and timm save beside the model. Parameters of the same
// name in the model configuration then override single settings; `rxvision model push` and `rxvision serve` set these
// parameters from their flags. Missing settings are inferred from the model's inputs and outputs.
package vision

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
)

// Model property keys.
const (
	KeyPreprocess  = "rxvision.preprocess"
	KeyPostprocess = "rxvision.postprocess"
	KeyLabels      = "rxvision.labels"
	// KeyRefusal explains why a model that was made for images takes only tensors here. Resolve sets it.
	KeyRefusal = "rxvision.refusal"
	// KeyFeatures lists the inputs that hold features instead of pixels. It equals cluster.FeaturesProperty.
	KeyFeatures = "rxvision.features"
)

var settingKeys = []string{KeyPreprocess, KeyPostprocess, KeyLabels}

const maxLabels = task.MaxLabels

const assumedCrop = "--resize is not set, so the model sees only the center of each photo, as ImageNet models do: " +
	"add --resize stretch if it was trained on whole photos, as with Resize((h, w)), or --resize crop to confirm"

// Record holds a model's image settings.
type Record struct {
	Preprocess  Preprocess
	Postprocess task.Postprocess
	Labels      []string // if empty, classes are labeled by index

	// MaxRows is the number of photos per run beyond which the model's answers are wrong. 0 means no limit.
	MaxRows int64
	// Warnings describe defaults that give wrong answers if the model was trained differently.
	Warnings []string

	rows   int64                // the size of the model's batch, if that is fixed
	others []oip.TensorMetadata // inputs that get placeholders
}

// PhotoSettings returns a copy of the settings that a task needs.
func (r *Record) PhotoSettings() *task.PhotoSettings {
	return &task.PhotoSettings{Postprocess: r.Postprocess, Labels: r.Labels, Blank: r.WarmUp}
}

// ErrNoImages is returned for a model that takes only tensors.
var ErrNoImages = errors.New("the model has no image settings")

// Resolve combines all sources of a model's image settings, stores the result in m.Properties, and returns the record.
// The function read returns a file beside the model, or an error that matches fs.ErrNotExist. The overrides are the
// parameters of the model configuration.
//
// Settings that a user wrote must be valid. If there are no settings, or only the files or metadata of other tools are
// unusable, the error is ErrNoImages, and the model can still serve tensors.
func Resolve(
	m *oip.ModelMetadata, read func(name string) ([]byte, error), overrides map[string]string,
) (*Record, error) {
	properties := map[string]string{}
	maps.Copy(properties, m.Properties)
	delete(properties, KeyRefusal)
	m.Properties = properties
	writtenByUser := hasSettingKey(properties) || hasSettingKey(overrides)

	r, err := combine(m, read, overrides)
	isUnusable := err != nil && !errors.Is(err, ErrNoImages)
	if isUnusable && !writtenByUser {
		refuseImages(properties, err)
		return nil, ErrNoImages
	}
	return r, err
}

// combine adds the settings from the model's files and then the overrides to m.Properties, and parses the result. The
// settings stay JSON objects until then, because the defaults depend on which fields are absent.
func combine(
	m *oip.ModelMetadata, read func(name string) ([]byte, error), overrides map[string]string,
) (*Record, error) {
	var filesErr error
	if !has(m.Properties, KeyPreprocess) && !fromUltralytics(m.Properties) {
		filesErr = addHubSettings(m, read, overrides)
	}
	for key, text := range overrides { // even after an error, since KeyFeatures also applies to tensors
		m.Properties[key] = modelconfig.MergeImageSettings(m.Properties[key], text)
	}
	if filesErr != nil {
		return nil, filesErr
	}

	r, err := Parse(*m)
	if err != nil {
		return nil, err
	}
	if err := r.Preprocess.checkOverrides(fieldsOf(overrides[KeyPreprocess])); err != nil {
		return nil, err
	}
	return r, nil
}

// refuseImages replaces the image settings with the reason why they are unusable. The properties are the only part of
// a model that reaches the registry and the clients, which show that reason.
func refuseImages(properties map[string]string, reason error) {
	for _, key := range settingKeys {
		delete(properties, key)
	}
	properties[KeyRefusal] = strings.ReplaceAll(reason.Error(), "\n", "; ")
}

func hasSettingKey(properties map[string]string) bool {
	return slices.ContainsFunc(settingKeys, func(key string) bool { return has(properties, key) })
}

func has[V any](m map[string]V, key string) bool {
	_, ok := m[key]
	return ok
}

// fieldsOf returns the fields of a JSON object, or nil if text is not one.
func fieldsOf(text string) (fields map[string]json.RawMessage) {
	if json.Unmarshal([]byte(text), &fields) != nil {
		return nil
	}
	return fields
}

func toJSON(v any) string {
	text, _ := json.Marshal(v) // cannot fail: all values were parsed from JSON, or are constants
	return string(text)
}

// Describe returns a copy of a model's properties that states what clients would otherwise have to derive: the task in
// rxvision_photo_task, and the labels in rxvision_photo_labels unless KeyLabels has them.
func (r *Record) Describe(properties map[string]string) map[string]string {
	all := maps.Clone(properties)
	all["rxvision_photo_task"] = r.Postprocess.Task
	if !has(all, KeyLabels) && len(r.Labels) > 0 {
		all["rxvision_photo_labels"] = toJSON(r.Labels)
	}
	return all
}

// HasSettings reports whether a model with these properties takes images.
func HasSettings(properties map[string]string) bool {
	return !has(properties, KeyRefusal) && (hasSettingKey(properties) || fromUltralytics(properties))
}

// DroppedSettings compares the properties of two versions of a model. It returns the names of the image settings that
// old has and successor lacks, or nil if successor takes no images.
func DroppedSettings(old, successor map[string]string) (names []string) {
	if !HasSettings(successor) {
		return nil
	}
	if has(old, KeyLabels) && !has(successor, KeyLabels) {
		names = append(names, "labels")
	}
	for _, key := range []string{KeyPreprocess, KeyPostprocess} {
		kept := fieldsOf(successor[key])
		for name := range fieldsOf(old[key]) {
			if name != "preset" && !has(kept, name) {
				names = append(names, name)
			}
		}
	}
	slices.Sort(names)
	return names
}

// Parse builds a record from a model's properties and validates it against the model's inputs and outputs. It returns
// ErrNoImages if the model has no image settings. Other errors list all problems, each as "key: field: problem".
func Parse(m oip.ModelMetadata) (*Record, error) {
	if !HasSettings(m.Properties) {
		return nil, ErrNoImages
	}

	r := &Record{Preprocess: DefaultPreprocess()}
	exported := fromUltralytics(m.Properties)
	if exported {
		if err := r.useUltralytics(m); err != nil {
			return nil, err
		}
	} else if !has(m.Properties, KeyPreprocess) {
		return nil, errors.New(KeyPreprocess + ": required when other image keys are set: add the --mean and --std " +
			"that were used in training")
	}

	var p parser
	stated := fieldsOf(m.Properties[KeyPreprocess])
	preset := !exported && string(stated["preset"]) == `"`+presetPhoto+`"`
	p.readLabels(r, m.Properties)
	if p.readPostprocess(&r.Postprocess, m.Properties) {
		settings := r.PhotoSettings()
		settings.Preset = preset || exported
		if err := settings.Complete(m.Outputs); err != nil {
			p.addError(KeyPostprocess, "%v", err)
		}
		r.Postprocess = settings.Postprocess
	}

	// The task decides the defaults for preprocessing, and stated fields then override them.
	if exported {
		p.frameAsUltralytics(r, m.Properties)
	} else if preset {
		r.Preprocess.usePhotoPreset(r.Postprocess.Traits().Framing)
		statesFraming := has(stated, "resize") || has(stated, "crop_pct")
		if r.Preprocess.Resize == "crop" && !statesFraming {
			r.Warnings = append(r.Warnings, assumedCrop)
		}
	}
	if p.readPreprocess(&r.Preprocess, m.Properties) {
		if preset && r.Preprocess.hasPixelUnits() && !has(stated, "scale") {
			r.Preprocess.Scale = 1
		}
		features := FeatureInputs(m.Properties)
		isFeature := func(t oip.TensorMetadata) bool { return has(features, t.Name) }
		p.preprocess(r, slices.DeleteFunc(slices.Clone(m.Inputs), isFeature))
		p.checkDepthSize(r, m.Outputs)
	}
	if err := errors.Join(p.errs...); err != nil {
		return nil, err
	}
	return r, nil
}

// checkDepthSize refuses a model whose input has a variable size, while its depths have that of the export's example.
func (p *parser) checkDepthSize(r *Record, outputs []oip.TensorMetadata) {
	for _, out := range outputs {
		isFrozen := len(out.Shape) == 3 && out.Shape[1] > 0 && out.Shape[2] > 0
		if out.Name == r.Postprocess.Output && r.Preprocess.Resize == "scale" && isFrozen {
			p.addError(KeyPostprocess, "output %q has the shape %v for every input, so its depths are not the library's: "+
				"before the export, set transformers.models.depth_anything.modeling_depth_anything.int = torch.sym_int",
				out.Name, out.Shape)
		}
	}
}

// FeatureInputs returns the features of each input that KeyFeatures lists. The servers report an invalid value, when a
// job depends on it.
func FeatureInputs(properties map[string]string) (inputs map[string][]string) {
	if json.Unmarshal([]byte(properties[KeyFeatures]), &inputs) != nil {
		return nil
	}
	return inputs
}

// CheckProperties validates properties as far as possible without the model. The error lists all problems found.
func CheckProperties(properties map[string]string) error {
	var p parser
	r := Record{Preprocess: DefaultPreprocess()}
	p.readLabels(&r, properties)
	p.readPostprocess(&r.Postprocess, properties)
	p.readPreprocess(&r.Preprocess, properties)
	return errors.Join(p.errs...)
}

// parser collects validation errors.
type parser struct{ errs []error }

func (p *parser) addError(key, format string, args ...any) {
	p.errs = append(p.errs, fmt.Errorf("%s: "+format, append([]any{key}, args...)...))
}

// readPreprocess decodes and validates KeyPreprocess, if it is set. It reports whether the value could be decoded.
func (p *parser) readPreprocess(to *Preprocess, properties map[string]string) bool {
	if text, ok := properties[KeyPreprocess]; ok && !p.object(KeyPreprocess, text, to.Fields()) {
		return false
	}
	p.checkSettings(KeyPreprocess, to)
	return true
}

// readPostprocess is like readPreprocess, for KeyPostprocess.
func (p *parser) readPostprocess(to *task.Postprocess, properties map[string]string) bool {
	if text, ok := properties[KeyPostprocess]; ok && !p.object(KeyPostprocess, text, to.Fields()) {
		return false
	}
	if to.Activation != "" {
		p.oneOf(KeyPostprocess, "activation", string(to.Activation), "softmax", "sigmoid", "none", "auto")
	}
	if to.Detector != "" {
		p.oneOf(KeyPostprocess, "detector", string(to.Detector), task.Layouts...)
	}
	if err := to.Check(); err != nil {
		p.addError(KeyPostprocess, "%v", err)
		return false
	}
	if to.Task != "" {
		p.oneOf(KeyPostprocess, "task", to.Task, Tasks...)
	}
	return true
}

func (p *parser) readLabels(r *Record, properties map[string]string) {
	if text, ok := properties[KeyLabels]; ok {
		p.decodeLabels(r, text)
	}
	if i := slices.IndexFunc(r.Labels, func(label string) bool { return len(label) > task.MaxLabelBytes }); i >= 0 {
		p.addError(KeyLabels, "label %d has more than %d bytes", i, task.MaxLabelBytes)
	}
}

func (p *parser) decodeLabels(r *Record, text string) {
	r.Labels = nil
	if err := json.Unmarshal([]byte(text), &r.Labels); err != nil {
		r.Labels = nil
		p.addError(KeyLabels, "expected a JSON array of strings")
	} else if len(r.Labels) == 0 || len(r.Labels) > maxLabels {
		p.addError(KeyLabels, "expected 1 to %d labels, got %d", maxLabels, len(r.Labels))
	} else if i := slices.Index(r.Labels, ""); i >= 0 {
		p.addError(KeyLabels, "label %d is empty", i)
	}
}

// object decodes a JSON object into fields and reports whether it succeeded. It rejects unknown fields.
func (p *parser) object(key, text string, fields map[string]any) bool {
	before := len(p.errs)
	raw := fieldsOf(text)
	if raw == nil {
		p.addError(key, "expected a JSON object")
	}
	for _, name := range slices.Sorted(maps.Keys(raw)) {
		to, known := fields[name]
		if !known {
			p.addError(key, "%s: unknown field, expected one of %s",
				name, strings.Join(slices.Sorted(maps.Keys(fields)), ", "))
		} else if bytes.Equal(raw[name], []byte("null")) || json.Unmarshal(raw[name], to) != nil {
			p.addError(key, "%s: expected %s, got %.40s", name, kindOf(to), raw[name])
		}
	}
	return len(p.errs) == before
}

func kindOf(to any) string {
	switch to.(type) {
	case *string:
		return "a string"
	case *int:
		return "an integer"
	case *float64, **float64:
		return "a number"
	case *[]string:
		return "an array of strings"
	}
	return "an array of numbers"
}

func (p *parser) oneOf(key, field, got string, choices ...string) {
	if !slices.Contains(choices, got) {
		last := len(choices) - 1
		list := strings.TrimPrefix(strings.Join(choices[:last], ", ")+" or "+choices[last], " or ")
		p.addError(key, "%s: expected %s, got %q", field, list, got)
	}
}

func fits(want, shape []int64) bool {
	return slices.EqualFunc(want, shape, func(a, b int64) bool { return a < 0 || b < 0 || a == b })
}

func names(tensors []oip.TensorMetadata) string {
	quoted := make([]string, len(tensors))
	for i, t := range tensors {
		quoted[i] = fmt.Sprintf("%q", t.Name)
	}
	return strings.Join(quoted, ", ")
}
