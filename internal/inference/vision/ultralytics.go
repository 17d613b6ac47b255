package vision

import (
	"encoding/json"
	"errors"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
)

// fromUltralytics reports whether Ultralytics exported the model. It writes the properties "names", "stride", "imgsz"
// and "task"; YOLOv5 writes only the first two.
func fromUltralytics(properties map[string]string) bool {
	return properties["names"] != "" && properties["stride"] != ""
}

// useUltralytics applies the labels and the task of the model.
func (r *Record) useUltralytics(m oip.ModelMetadata) (err error) {
	var ok bool
	if r.Labels, ok = parseNames(m.Properties["names"]); !ok && !has(m.Properties, KeyLabels) {
		return errors.New(`cannot read the class names in the model's property "names": set --labels`)
	}
	r.Postprocess, r.MaxRows, err = task.FromUltralytics(m, len(r.Labels))
	return err
}

// frameAsUltralytics applies the preprocessing with which Ultralytics runs the model. Its metadata does not describe
// that. It depends only on the task and on the kind of detector.
func (p *parser) frameAsUltralytics(r *Record, properties map[string]string) {
	framing := r.Postprocess.Traits().Framing
	pre := &r.Preprocess
	pre.usePhotoPreset(framing)
	pre.CropPct = 1
	pre.Gray16 = "scale"
	if framing == task.Stretch {
		pre.Filter = "opencv"
	}
	pre.Multiple, _ = strconv.Atoi(properties["stride"]) // without a stride, the input gets the entire border
	var size []int                                       // height and width, for a model with a variable input size
	if json.Unmarshal([]byte(properties["imgsz"]), &size) == nil && len(size) == 2 {
		pre.Height, pre.Width = size[0], size[1]
	}
	if framing == task.Crop && pre.Width != pre.Height {
		pre.Resize = "stretch"
	}

	if framing == task.Crop && !has(properties, "task") {
		pre.Filter = "opencv"
		if set := fieldsOf(properties[KeyPreprocess]); !has(set, "mean") || !has(set, "std") {
			p.addError(KeyPreprocess, "this classifier does not state how it was trained: for YOLOv5, set "+
				"--mean 0.485,0.456,0.406 --std 0.229,0.224,0.225; for later models, export it with a newer version")
		}
	}
}

// parseNames parses class names in Python syntax: either a list of strings or a dict from index to string, in any
// order.
func parseNames(text string) ([]string, bool) {
	text = strings.TrimSpace(text)
	isDict := strings.HasPrefix(text, "{") && strings.HasSuffix(text, "}")
	isList := strings.HasPrefix(text, "[") && strings.HasSuffix(text, "]")
	if !isDict && !isList {
		return nil, false
	}
	rest := text[1 : len(text)-1]
	found := map[int]string{}
	for rest = strings.TrimSpace(rest); rest != ""; {
		class := len(found)
		if isDict {
			number, after, ok := strings.Cut(rest, ":")
			n, err := strconv.Atoi(strings.TrimSpace(number))
			inRange := n >= 0 && n < maxLabels
			if !ok || err != nil || !inRange {
				return nil, false
			}
			class = n
			rest = strings.TrimSpace(after)
		}
		name, after, ok := pythonString(rest)
		if !ok {
			return nil, false
		}
		found[class] = name
		rest = strings.TrimSpace(after)
		if rest != "" && rest[0] != ',' {
			return nil, false
		}
		rest = strings.TrimSpace(strings.TrimPrefix(rest, ","))
	}
	names := make([]string, len(found))
	for i := range names {
		name, ok := found[i]
		if !ok {
			return nil, false
		}
		if name == "" {
			name = strconv.Itoa(i)
		}
		names[i] = name
	}
	return names, len(names) > 0
}

// pythonString parses the single- or double-quoted string at the start of text.
func pythonString(text string) (s, rest string, ok bool) {
	if text == "" || text[0] != '\'' && text[0] != '"' {
		return "", "", false
	}
	quote := text[0]
	rest = text[1:]
	var b strings.Builder
	for rest != "" {
		if rest[0] == quote {
			return b.String(), rest[1:], true
		}
		r, _, tail, err := strconv.UnquoteChar(rest, quote)
		if err != nil {
			return "", "", false
		}
		b.WriteRune(r)
		rest = tail
	}
	return "", "", false
}
