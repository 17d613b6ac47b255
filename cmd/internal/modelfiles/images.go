package modelfiles

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

// ImageFlags configure image processing for models that have no image metadata.
type ImageFlags struct {
	size, mean, std, scale, order, layout, resize, cropPct, fill, filter, decode string
	gray16, task, detector, output, boxes, activation, labels                    string
	options                                                                      OptionFlags
}

// OptionFlags hold the options for photos, as a request's own or as a model's defaults.
type OptionFlags struct {
	threshold, iou, classes, masks, template string
	TopK                                     int
}

// Add adds the flags except --top-k, whose meaning differs.
func (o *OptionFlags) Add(f *pflag.FlagSet) {
	f.StringVar(&o.threshold, "threshold", "",
		"probability that a result must exceed (default: 0.25 for YOLO, 0.5 for DETR, none for others)")
	f.StringVar(&o.iou, "iou", "", "overlap above which YOLO keeps only the better of two objects (default: 0.7)")
	f.StringVar(&o.classes, "classes", "", "classes to report, as labels or indexes with commas (default: all)")
	f.StringVar(&o.masks, "masks", "", "form of the masks of objects: rle or polygons (default: rle)")
	f.StringVar(&o.template, "template", "", `text for a zero-shot label (default: "This is a photo of {}.")`)
}

// Values returns the options that are set.
func (o *OptionFlags) Values() url.Values {
	all := url.Values{}
	for name, text := range map[string]string{
		"threshold": o.threshold, "iou": o.iou, "classes": o.classes, "masks": o.masks, "template": o.template,
	} {
		if text != "" {
			all.Set(name, text)
		}
	}
	if o.TopK != 0 {
		all.Set("top_k", strconv.Itoa(o.TopK))
	}
	return all
}

// ImageFlagsHelp describes ImageFlags in a command's help.
const ImageFlagsHelp = `To accept images, a model needs preprocessing settings. These are read automatically from
Ultralytics models, and from Hugging Face's preprocessor_config.json and config.json next to
the model file. A flag then changes one setting and keeps the rest. For other models, set --mean,
--std, --resize and --labels to the values used in training. The other defaults are those of torchvision.`

// Add adds the flags to f.
func (i *ImageFlags) Add(f *pflag.FlagSet) {
	f.StringVar(&i.size, "image-size", "",
		"input image size in pixels, as WIDTHxHEIGHT or one number such as 224 (default: from the input shape)")
	f.StringVar(&i.mean, "mean", "", "per-channel mean of the training images, such as 0.485,0.456,0.406 (default: 0)")
	f.StringVar(&i.std, "std", "",
		"per-channel standard deviation of the training images, such as 0.229,0.224,0.225 (default: 1)")
	f.StringVar(&i.scale, "scale", "",
		"factor applied to pixel values (0 to 255) before --mean and --std (default: 1/255, "+
			"or 1 if --mean or --std exceeds 1)")
	f.StringVar(&i.order, "channel-order", "",
		"channel order: RGB or BGR; also applies to --mean and --std (default: RGB)")
	f.StringVar(&i.layout, "layout", "", "input layout: NCHW or NHWC (default: from the input shape)")
	f.StringVar(&i.resize, "resize", "",
		"resize mode: crop (keep the center), squash (stretch, then crop), pad (add a border) or stretch "+
			"(default: crop; pad for YOLO, stretch for DETR)")
	f.StringVar(&i.cropPct, "crop-pct", "", "fraction of the shorter side to keep with --resize crop (default: 0.875)")
	f.StringVar(&i.fill, "fill", "", "gray level of the border with --resize pad, 0 to 255 (default: 0; 114 for YOLO)")
	f.StringVar(&i.filter, "filter", "",
		"resize filter: "+strings.Join(vision.Filters, ", ")+" (default: bilinear; opencv for YOLO)")
	f.StringVar(&i.decode, "decode", "",
		"scale at which large JPEG files are decoded: full, or reduced (faster, slightly other answers) (default: full)")
	f.StringVar(&i.gray16, "gray16", "",
		"conversion of 16-bit gray to 8 bits: clip, as in Pillow, or scale, as in OpenCV (default: clip; scale for YOLO)")
	f.StringVar(&i.task, "task", "",
		"vision task: "+strings.Join(vision.Tasks, ", ")+" (default: from the model's metadata and outputs)")
	f.StringVar(&i.detector, "detector", "",
		"layout of a detector's outputs: "+strings.Join(task.Layouts, ", ")+" (default: from the model's metadata)")
	f.StringVar(&i.boxes, "boxes", "", "output with the boxes, for --detector detr (default: pred_boxes)")
	f.IntVar(&i.options.TopK, "top-k", 0, "most results in an answer (default: 5 classes, or 300 objects)")
	i.options.Add(f)
	f.StringVar(&i.output, "output", "", "output with the scores or the embedding (default: from the names and shapes)")
	f.StringVar(&i.activation, "activation", "",
		"function from scores to probabilities: softmax, sigmoid (independent labels) or none (default: softmax, unless "+
			"the model ends with such a function)")
	f.StringVar(&i.labels, "labels", "", "file of class names, one per line or as a JSON array")
}

// Parameters converts the flags to model configuration parameters. It returns nil if no flag is set, and reports all
// errors together.
func (i *ImageFlags) Parameters() (map[string]string, error) {
	if *i == (ImageFlags{}) {
		return nil, nil
	}
	all := map[string]string{}
	var errs []error
	pre := map[string]any{}
	numbers := func(flag, key, text string, list bool) {
		if text == "" {
			return
		}
		var values []float64
		for part := range strings.SplitSeq(text, ",") {
			v, err := strconv.ParseFloat(strings.TrimSpace(part), 64)
			finite := v-v == 0
			tooMany := !list && len(values) == 1
			if err != nil || !finite || tooMany {
				want := "a number"
				if list {
					want = "comma-separated numbers"
				}
				errs = append(errs, fmt.Errorf("--%s: expected %s, got %q", flag, want, text))
				return
			}
			values = append(values, v)
		}
		if pre[key] = values; !list {
			pre[key] = values[0]
		}
	}
	numbers("mean", "mean", i.mean, true)
	numbers("std", "std", i.std, true)
	numbers("fill", "fill", i.fill, false)
	numbers("scale", "scale", i.scale, false)
	numbers("crop-pct", "crop_pct", i.cropPct, false)
	if i.size != "" {
		width, height, two := strings.Cut(i.size, "x")
		if !two {
			height = width
		}
		w, err1 := strconv.Atoi(width)
		h, err2 := strconv.Atoi(height)
		if err1 != nil || err2 != nil || min(w, h) < 1 {
			errs = append(errs, fmt.Errorf("--image-size: expected WIDTHxHEIGHT or one number of pixels, got %q", i.size))
		} else {
			pre["width"] = w
			pre["height"] = h
		}
	}
	post := map[string]any{}
	set := func(in map[string]any, key, value string) {
		if value != "" {
			in[key] = value
		}
	}
	set(pre, "order", strings.ToUpper(i.order))
	set(pre, "layout", strings.ToUpper(i.layout))
	set(pre, "resize", i.resize)
	set(pre, "filter", i.filter)
	set(pre, "decode", i.decode)
	set(pre, "gray16", i.gray16)
	set(post, "detector", i.detector)
	set(post, "boxes", i.boxes)
	set(post, "task", i.task)
	set(post, "output", i.output)
	set(post, "activation", i.activation)
	options, err := task.ParseOptions(i.options.Values())
	errs = append(errs, err)
	if text, _ := json.Marshal(options); err == nil {
		_ = json.Unmarshal(text, &post) // cannot fail: it is an object
	}
	write := func(key string, value any) {
		text, _ := json.Marshal(value) // cannot fail for these types
		all[key] = string(text)
	}
	if len(pre) > 0 || i.task != "" || i.detector != "" {
		pre["preset"] = "photo"
		write(vision.KeyPreprocess, pre)
	}
	if len(post) > 0 {
		write(vision.KeyPostprocess, post)
	}
	if i.labels != "" {
		labels, err := readLabels(i.labels)
		if errors.Is(err, fs.ErrNotExist) && strings.HasPrefix(i.labels, "job/") {
			err = fmt.Errorf("%w; it must be a local file, so get it with `rxvision job download`", err)
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("--labels: %w", err))
		} else {
			write(vision.KeyLabels, labels)
		}
	}
	if err := vision.CheckProperties(all); err != nil {
		for _, problem := range slices.Compact(strings.Split(flagNames.Replace(err.Error()), "\n")) {
			errs = append(errs, errors.New(problem))
		}
	}
	return all, errors.Join(errs...)
}

// flagNames replaces parameter names in error messages with the corresponding flags.
var flagNames = strings.NewReplacer(
	vision.KeyPreprocess+": order:", "--channel-order:", vision.KeyPreprocess+": crop_pct:", "--crop-pct:",
	vision.KeyPreprocess+": width:", "--image-size:", vision.KeyPreprocess+": height:", "--image-size:",
	vision.KeyPreprocess+": ", "--", vision.KeyPostprocess+": ", "--", vision.KeyLabels+":", "--labels:",
)

// readLabels reads class names, either one per line or as a JSON array.
func readLabels(file string) (labels []string, err error) {
	text, err := cli.ReadInput(file)
	if err != nil {
		return nil, err
	}
	text = bytes.TrimPrefix(text, []byte("\uFEFF")) // Windows editors write a byte order mark
	text = bytes.TrimRight(text, " \t\r\n")         // dropping an empty first line would shift all names
	if bytes.HasPrefix(bytes.TrimSpace(text), []byte("[")) {
		if err := json.Unmarshal(text, &labels); err != nil {
			return nil, fmt.Errorf("%s: expected a JSON array of strings: %w", file, err)
		}
		return labels, nil
	}
	if bytes.HasPrefix(bytes.TrimSpace(text), []byte("{")) && json.Valid(text) {
		return nil, fmt.Errorf("%s holds a JSON object: list the names in the order of the classes, one per line or as "+
			"a JSON array", file)
	}
	if len(text) == 0 {
		return nil, fmt.Errorf("%s is empty: expected one class name per line", file)
	}
	for line := range strings.Lines(string(text)) {
		labels = append(labels, strings.TrimSpace(line))
	}
	return labels, nil
}

// WithImages returns a copy of config with the image parameters added. The config may be nil.
func WithImages(config *pb.ModelConfig, parameters map[string]string) (*pb.ModelConfig, error) {
	if len(parameters) == 0 {
		return config, nil
	}
	images, err := modelconfig.ParseText(modelconfig.ParameterText(parameters))
	if err != nil || config == nil {
		return images, err
	}
	return modelconfig.Override(config, images)
}
