package vision

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/inference/text"
)

// Files that Hugging Face's libraries save with a model. timm writes only the first.
const (
	hubConfig       = "config.json"
	hubPreprocessor = "preprocessor_config.json"
	hubProcessor    = "processor_config.json" // of models that also take text; it takes precedence
)

// hubModel is the content of hubConfig.
type hubModel struct {
	task.HubModel
	Timm *timmConfig `json:"pretrained_cfg"`
}

// addHubSettings adds the settings in Hugging Face's files to m.Properties, if these files describe an image model. The
// error explains which part of them is not understood, unless overrides replace that part.
func addHubSettings(m *oip.ModelMetadata, read func(string) ([]byte, error), overrides map[string]string) error {
	properties := m.Properties
	takesOnlyTexts := !slices.ContainsFunc(m.Inputs, func(in oip.TensorMetadata) bool { return !text.IsInput(in.Name) })
	if takesOnlyTexts { // one half of a model for images and texts
		return nil
	}
	readJSON := func(name string, into any) error {
		content, err := read(name)
		if err == nil {
			err = json.Unmarshal(content, into)
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("%s: %w", name, err)
		}
		return nil
	}
	var model hubModel
	var outer struct {
		Images *processorFile `json:"image_processor"`
	}
	modelErr := readJSON(hubConfig, &model)
	preErr := readJSON(hubProcessor, &outer)
	if outer.Images == nil {
		preErr = readJSON(hubPreprocessor, &outer.Images)
	}

	model.FromTimm = model.Timm != nil
	var pre *Preprocess
	switch file := outer.Images; {
	case model.Timm != nil:
		pre, preErr = model.Timm.settings()
	case preErr != nil:
	case file != nil && (file.Mean != nil || file.Size != nil || file.Class != ""):
		pre, preErr = file.settings(model.Type)
	case model.HasSuffix("ForImageClassification", "ForObjectDetection", "ForSemanticSegmentation", "ForDepthEstimation"):
		preErr = errors.New(hubPreprocessor + " is missing beside the model")
	default:
		return nil // no image model
	}
	post, labels, postErr := model.Settings(m.Outputs)
	postErr = cmp.Or(modelErr, postErr)

	flags := fieldsOf(overrides[KeyPreprocess])
	if preErr == nil {
		properties[KeyPreprocess] = pre.property()
	} else if !has(flags, "mean") || !has(flags, "std") || !has(flags, "resize") {
		return fmt.Errorf("%w; if you know the model's preprocessing, set --mean, --std and --resize", preErr)
	}
	if postErr != nil && !has(fieldsOf(overrides[KeyPostprocess]), "task") {
		return fmt.Errorf("%w; if one of the tasks explains its outputs, set --task", postErr)
	}
	if post != nil && !has(properties, KeyPostprocess) {
		properties[KeyPostprocess] = toJSON(post)
	}
	if labels != nil && !has(properties, KeyLabels) {
		properties[KeyLabels] = toJSON(labels)
	}
	return nil
}

// timmConfig holds the settings from which timm.data.create_transform builds the transform for inference.
type timmConfig struct {
	Mean, Std     []float64
	Input         []int   `json:"input_size"` // channels, height, width
	CropPct       float64 `json:"crop_pct"`
	CropMode      string  `json:"crop_mode"`
	Interpolation string
}

func (c *timmConfig) settings() (*Preprocess, error) {
	if len(c.Input) != 3 || len(c.Mean) == 0 || len(c.Std) == 0 {
		return nil, errors.New(hubConfig + ": pretrained_cfg lacks input_size, mean or std")
	}
	resize := map[string]string{"": "crop", "center": "crop", "squash": "squash"}[c.CropMode]
	if resize == "" {
		return nil, fmt.Errorf("%s: timm's crop_mode %.40q is not supported, only center and squash", hubConfig, c.CropMode)
	}
	return &Preprocess{
		Channels: c.Input[0], Height: c.Input[1], Width: c.Input[2], Scale: 1.0 / 255, Mean: c.Mean, Std: c.Std,
		Resize: resize, CropPct: cmp.Or(c.CropPct, 0.875), Filter: cmp.Or(c.Interpolation, "bicubic"),
	}, nil
}

// processorFile holds the settings of an image processor of transformers. A missing key means the default of the
// processor's class.
type processorFile struct {
	Class    string `json:"image_processor_type"`
	OldClass string `json:"feature_extractor_type"`

	Resizes    toggle   `json:"do_resize"`
	Size       *hubSize `json:"size"`
	MaxSize    int      `json:"max_size"`
	Squares    bool     `json:"use_square_size"`
	Resample   *int     `json:"resample"` // index into Filters
	Crops      toggle   `json:"do_center_crop"`
	CropSize   *hubSize `json:"crop_size"`
	CropPct    float64  `json:"crop_pct"`
	Rescales   toggle   `json:"do_rescale"`
	Factor     float64  `json:"rescale_factor"`
	Normalizes toggle   `json:"do_normalize"`
	Mean       numbers  `json:"image_mean"`
	Std        numbers  `json:"image_std"`
	Flips      toggle   `json:"do_flip_channel_order"`
	PadSize    *hubSize `json:"pad_size"`

	Pads       toggle `json:"do_pad"` // this and the next two are DPT's
	KeepsRatio bool   `json:"keep_aspect_ratio"`
	Multiple   int    `json:"ensure_multiple_of"`
	Offset     bool   `json:"rescale_offset"` // this and the next are EfficientNet's
	Top        toggle `json:"include_top"`
}

// toggle is a switch in a processorFile. For transformers, null means off, not the default of the class.
type toggle struct{ present, on bool }

func (t *toggle) UnmarshalJSON(text []byte) error {
	t.present = true
	return json.Unmarshal(text, &t.on)
}

// or reports whether the switch is on, or returns byDefault if it is missing.
func (t toggle) or(byDefault bool) bool { return t.on || !t.present && byDefault }

// numbers is a JSON array of numbers, or a single number.
type numbers []float64

func (n *numbers) UnmarshalJSON(text []byte) error {
	var one float64
	if string(text) != "null" && json.Unmarshal(text, &one) == nil {
		*n = numbers{one}
		return nil
	}
	return json.Unmarshal(text, (*[]float64)(n))
}

// hubSize is a size in a processorFile. Older files have a single number, whose meaning depends on the class.
type hubSize struct {
	number        int
	Width, Height int
	Shortest      int `json:"shortest_edge"`
	Longest       int `json:"longest_edge"`
}

func (s *hubSize) UnmarshalJSON(text []byte) error {
	var pair []int
	if json.Unmarshal(text, &s.number) == nil {
		return nil
	}
	if json.Unmarshal(text, &pair) == nil && len(pair) == 2 {
		s.Height, s.Width = pair[0], pair[1]
		return nil
	}
	type object hubSize
	return json.Unmarshal(text, (*object)(s))
}

func square(side int) hubSize { return hubSize{Width: side, Height: side} }

// processorClass holds the defaults and peculiarities of an image processor class. Add a class only together with its
// cases in tools/models/vision/golden.py, which records what transformers computes.
type processorClass struct {
	filter     string
	mean, std  []float64
	size, crop hubSize // a class crops by default if it has a crop size and is not optionalCrop

	numberIsShortest bool // a size that is a single number is the shorter side, not a square
	optionalCrop     bool
	cropPct          bool // below 384 pixels, resize by crop_pct and crop to size; otherwise stretch
	detector         bool // never crops; a size that is a single number is limited by max_size
	multiple         int
	rawByDefault     bool // does not normalize by default
	bgr              bool // never normalizes, and flips the channels by default
	neverCrops       bool
	aliased          bool // resizes without antialiasing
	dpt              bool // may keep the aspect ratio, and rounds the size to a multiple
	efficientNet     bool // may subtract 1 before it normalizes, and divides by the deviation twice by default
}

var processorClasses = func() map[string]processorClass {
	half := []float64{0.5, 0.5, 0.5}
	clip := processorClass{
		filter: "bicubic", mean: []float64{0.48145466, 0.4578275, 0.40821073},
		std: []float64{0.26862954, 0.26130258, 0.27577711}, size: hubSize{Shortest: 224}, crop: square(224),
		numberIsShortest: true,
	}
	mobileNet := processorClass{
		filter: "bilinear", mean: half, std: half, size: hubSize{Shortest: 256}, crop: square(224), numberIsShortest: true,
	}
	detr := processorClass{
		filter: "bilinear", mean: []float64{0.485, 0.456, 0.406}, std: []float64{0.229, 0.224, 0.225},
		size: hubSize{Shortest: 800, Longest: 1333}, numberIsShortest: true, detector: true,
	}
	yolos := detr
	yolos.multiple = 16
	rtDetr := detr
	rtDetr.size = square(640)
	rtDetr.rawByDefault = true
	rfDetr := detr
	rfDetr.aliased = true
	return map[string]processorClass{
		"ViT":    {filter: "bilinear", mean: half, std: half, size: square(224)},
		"DeiT":   {filter: "bicubic", mean: half, std: half, size: square(256), crop: square(224)},
		"Beit":   {filter: "bicubic", mean: half, std: half, size: square(224), crop: square(224), optionalCrop: true},
		"Siglip": {filter: "bicubic", mean: half, std: half, size: square(224), numberIsShortest: true},
		"ConvNext": {
			filter: "bicubic", mean: half, std: half, size: hubSize{Shortest: 384}, numberIsShortest: true, cropPct: true,
		},
		"MobileViT": {filter: "bicubic", size: hubSize{Shortest: 224}, crop: square(256), numberIsShortest: true, bgr: true},
		"Bit":       clip, "CLIP": clip, "MobileNetV1": mobileNet, "MobileNetV2": mobileNet,
		"Detr": detr, "ConditionalDetr": detr, "DeformableDetr": detr, "Yolos": yolos, "RTDetr": rtDetr,
		"RfDetr":    rfDetr,
		"DINOv3ViT": {filter: "bilinear", mean: detr.mean, std: detr.std, size: square(224)},
		"Segformer": {filter: "bilinear", mean: detr.mean, std: detr.std, size: square(512), neverCrops: true},
		"DPT":       {filter: "bicubic", mean: half, std: half, size: square(384), dpt: true},
		"EfficientNet": {
			filter: "bicubic", mean: half, std: half, size: square(346), crop: square(289), optionalCrop: true,
			efficientNet: true,
		},
	}
}()

// classOfModel maps model types to the class that transformers uses if the file names none.
var classOfModel = map[string]string{
	"vit": "ViT", "swin": "ViT", "swinv2": "ViT", "deit": "DeiT", "beit": "Beit", "convnext": "ConvNext",
	"resnet": "ConvNext", "regnet": "ConvNext", "bit": "Bit", "dinov2": "Bit", "clip": "CLIP", "detr": "Detr",
}

// settings returns the settings that give the same tensor as transformers.
func (f *processorFile) settings(modelType string) (*Preprocess, error) {
	full := cmp.Or(f.Class, f.OldClass)
	name := cmp.Or(full, classOfModel[modelType])
	for _, suffix := range []string{"Fast", "Pil", "ImageProcessor", "FeatureExtractor"} {
		name = strings.TrimSuffix(name, suffix)
	}
	class, known := processorClasses[name]
	if !known {
		return nil, fmt.Errorf("%s: %.80s is not supported, only the image processors of %s", hubPreprocessor,
			cmp.Or(full, fmt.Sprintf("the processor of model type %q", modelType)),
			strings.Join(slices.Sorted(maps.Keys(processorClasses)), ", "))
	}
	pre, err := f.geometry(&class)
	if err != nil {
		return nil, fmt.Errorf("%s: %s is not supported with %w", hubPreprocessor, name+"ImageProcessor", err)
	}

	pre.Filter = class.filter
	if f.Resample != nil {
		number := *f.Resample
		if number < 0 || number > 5 {
			return nil, fmt.Errorf("%s: resample: expected 0 to 5, got %d", hubPreprocessor, number)
		}
		pre.Filter = Filters[number]
	}
	if class.aliased {
		if pre.Filter != "bilinear" {
			return nil, fmt.Errorf("%s: %sImageProcessor is supported only with resample 2", hubPreprocessor, name)
		}
		pre.Filter = "opencv"
	}
	pre.Scale = 1
	if f.Rescales.or(true) {
		pre.Scale = cmp.Or(f.Factor, 1.0/255)
	}
	if !class.bgr && f.Normalizes.or(!class.rawByDefault) {
		pre.Mean = class.mean
		pre.Std = class.std
		if f.Mean != nil {
			pre.Mean = f.Mean
		}
		if f.Std != nil {
			pre.Std = f.Std
		}
	}
	if class.bgr && f.Flips.or(true) {
		pre.Order = "BGR"
	}
	if class.efficientNet {
		return pre, f.normalizeAsEfficientNet(pre)
	}
	return pre, nil
}

// normalizeAsEfficientNet adds the steps of that class to the mean and the deviation.
func (f *processorFile) normalizeAsEfficientNet(pre *Preprocess) error {
	if pre.Std == nil {
		return errors.New(hubPreprocessor + ": EfficientNetImageProcessor is not supported with do_normalize off")
	}
	pre.Mean, pre.Std = slices.Clone(pre.Mean), slices.Clone(pre.Std)
	for i := range pre.Mean {
		if f.Offset && f.Rescales.or(true) {
			pre.Mean[i]++
		}
	}
	for i := range pre.Std {
		if f.Top.or(true) {
			pre.Std[i] *= pre.Std[i]
		}
	}
	return nil
}

func orDefault[T any](value *T, byDefault T) T {
	if value == nil {
		return byDefault
	}
	return *value
}

// geometry returns the settings that control resizing and cropping. The error names unsupported keys.
func (f *processorFile) geometry(class *processorClass) (*Preprocess, error) {
	size := orDefault(f.Size, class.size)
	switch {
	case size.number == 0:
	case class.detector:
		size = hubSize{Shortest: size.number, Longest: cmp.Or(f.MaxSize, 1333)}
	case class.numberIsShortest:
		size = hubSize{Shortest: size.number}
	default:
		size = square(size.number)
	}
	crop := orDefault(f.CropSize, class.crop)
	if crop.number > 0 {
		crop = square(crop.number)
	}
	crops := !class.detector && !class.neverCrops && f.Crops.or(class.crop.Width > 0 && !class.optionalCrop)

	switch {
	case !f.Resizes.or(true):
		return nil, errors.New("do_resize off")
	case f.Squares:
		return nil, errors.New("use_square_size")
	case f.PadSize != nil:
		return nil, errors.New("pad_size")
	case class.dpt && (crops || f.Pads.or(false) || size.Width == 0):
		return nil, errors.New("do_center_crop, do_pad, or a size without a width")
	case class.dpt && f.KeepsRatio:
		return &Preprocess{
			Rounding: "transformers", Resize: "scale", Width: size.Width, Height: size.Height, Multiple: f.Multiple,
		}, nil
	case class.dpt:
		step := max(1, f.Multiple)
		round := func(side int) int { return step * int(math.RoundToEven(float64(side)/float64(step))) }
		size = hubSize{Width: round(size.Width), Height: round(size.Height)}
	case class.cropPct && (crops || size.Shortest == 0):
		return nil, errors.New("do_center_crop, or a size without shortest_edge")
	case class.cropPct && size.Shortest >= 384:
		size = square(size.Shortest)
	case class.cropPct:
		crops = true
		crop = square(size.Shortest)
		size = hubSize{Shortest: int(float64(size.Shortest) / cmp.Or(f.CropPct, 0.875))}
	}

	pre := &Preprocess{Rounding: "transformers"}
	switch {
	case !crops && size.Shortest > 0 && class.detector:
		pre.Resize = "fit"
		pre.Shorter, pre.Longest = size.Shortest, size.Longest
		pre.Multiple = class.multiple
	case !crops && size.Width > 0 && size.Height > 0:
		pre.Resize = "stretch"
		pre.Width, pre.Height = size.Width, size.Height
	case crops && crop.Width > 0 && size.Longest == 0:
		pre.Resize = "squash"
		if size.Shortest > 0 {
			pre.Resize = "crop"
			size = square(size.Shortest)
		}
		pct, ok := cropFraction(crop, size)
		if !ok {
			return nil, fmt.Errorf("a crop_size of %d×%d after resizing to %d×%d",
				crop.Width, crop.Height, size.Width, size.Height)
		}
		pre.CropPct = pct
		pre.Width, pre.Height = crop.Width, crop.Height
	default:
		return nil, errors.New("this combination of size, do_center_crop and crop_size")
	}
	return pre, nil
}

// cropFraction returns the value of Preprocess.CropPct with which an image is resized to exactly size. It reports false
// if there is none.
func cropFraction(crop, size hubSize) (pct float64, ok bool) {
	pct = float64(crop.Width) / float64(max(1, size.Width))
	if int(float64(crop.Width)/pct) < size.Width || int(float64(crop.Height)/pct) < size.Height { // a rounding error
		pct = math.Nextafter(pct, 0)
	}
	return pct, pct <= 1 && int(float64(crop.Width)/pct) == size.Width && int(float64(crop.Height)/pct) == size.Height
}
