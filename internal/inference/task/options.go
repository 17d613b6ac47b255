package task

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/internal/errtext"
)

// Options holds what a request with a photo may choose. A model may have defaults for all but Labels. A zero value
// leaves the choice to the model, and then to its library.
type Options struct {
	Threshold *float64 `json:"threshold,omitempty"` // results need a higher probability
	IoU       *float64 `json:"iou,omitempty"`       // of two objects of a class that overlap more, the weaker is dropped
	TopK      int      `json:"top_k,omitempty"`     // maximum number of results
	Classes   []string `json:"classes,omitempty"`   // to report, by label, or else by index
	Masks     string   `json:"masks,omitempty"`     // "rle" or "polygons"
	Labels    []string `json:"-"`                   // the candidates for zero-shot classification
	Template  string   `json:"template,omitempty"`  // the text for such a label, which replaces {}
}

// Names of the options.
const (
	optionThreshold = "threshold"
	optionIoU       = "iou"
	optionTopK      = "top_k"
	optionClasses   = "classes"
	optionMasks     = "masks"
	optionLabels    = "labels"
	optionTemplate  = "template"
)

// optionAliases maps the names that Ultralytics and transformers use to ours.
var optionAliases = map[string]string{
	"conf": optionThreshold, "max_det": optionTopK,
	"candidate_labels": optionLabels, "hypothesis_template": optionTemplate,
}

// Limits of an option.
const (
	MaxOption     = 64 << 10 // bytes
	maxListLength = 1024
)

func (o *Options) fields() map[string]any {
	return map[string]any{
		optionThreshold: &o.Threshold, optionIoU: &o.IoU, optionTopK: &o.TopK, optionClasses: &o.Classes,
		optionMasks: &o.Masks, optionLabels: &o.Labels, optionTemplate: &o.Template,
	}
}

// ParseOptions reads options from their texts. A list is a JSON array, or else its items are separated by commas. A
// name with several texts is a list of those. Errors have status 400.
func ParseOptions(texts map[string][]string) (o Options, err error) {
	if len(texts) == 0 {
		return o, nil
	}
	fields := o.fields()
	seen := map[string]bool{}
	for _, given := range slices.Sorted(maps.Keys(texts)) {
		name, values := cmp.Or(optionAliases[given], given), texts[given]
		_, isList := fields[name].(*[]string)
		switch {
		case fields[name] == nil:
			return o, invalid("unknown option %q: use %s",
				errtext.Clip(given), strings.Join(slices.Sorted(maps.Keys(fields)), ", "))
		case seen[name] || (len(values) != 1 && !isList):
			return o, invalid("option %s is given twice", name)
		case len(strings.Join(values, ",")) > MaxOption:
			return o, invalid("option %s has more than %d bytes", name, MaxOption)
		}
		seen[name] = true
		if want := parseOption(fields[name], values); want != "" {
			return o, invalid("%s is %q; want %s", given, errtext.Clip(values[0]), want)
		}
	}
	if err := o.Check(); err != nil {
		return o, invalid("%v", err)
	}
	return o, nil
}

// parseOption sets a field of Options. If the values are not valid, it returns what they should be.
func parseOption(field any, values []string) (want string) {
	text := values[0]
	switch to := field.(type) {
	case **float64:
		v, err := strconv.ParseFloat(text, 64)
		if err != nil || !isFraction(v) {
			return "a number from 0 to 1"
		}
		*to = &v
	case *int:
		n, err := strconv.Atoi(text)
		if err != nil || n < 1 {
			return "a positive integer"
		}
		*to = n
	case *string:
		*to = text
		if text == "" {
			return "a text"
		}
	case *[]string:
		*to = parseList(values)
		if len(*to) == 0 {
			return "a JSON array, or items that are separated by commas"
		}
	}
	return ""
}

func isFraction(v float64) bool { return v >= 0 && v <= 1 }

// parseList returns nil for a JSON array with other items than texts and numbers.
func parseList(values []string) (items []string) {
	if len(values) > 1 {
		return values
	}
	if !strings.HasPrefix(values[0], "[") {
		for item := range strings.SplitSeq(values[0], ",") {
			items = append(items, strings.TrimSpace(item))
		}
		return items
	}

	var array []json.RawMessage
	if json.Unmarshal([]byte(values[0]), &array) != nil {
		return nil
	}
	for _, item := range array {
		text := string(item) // a number stays as it was written
		if item[0] == '"' {
			_ = json.Unmarshal(item, &text) // it is valid, as a part of the array
		} else if _, err := strconv.ParseFloat(text, 64); err != nil {
			return nil
		}
		items = append(items, text)
	}
	return items
}

// Check returns an error for a value that no model takes.
func (o *Options) Check() error {
	for name, v := range map[string]*float64{optionThreshold: o.Threshold, optionIoU: o.IoU} {
		if v != nil && !isFraction(*v) {
			return fmt.Errorf("%s: expected a number from 0 to 1, got %g", name, *v)
		}
	}
	for name, list := range map[string][]string{optionClasses: o.Classes, optionLabels: o.Labels} {
		if len(list) > maxListLength || slices.Contains(list, "") {
			return fmt.Errorf("%s: expected up to %d items, none of them empty", name, maxListLength)
		}
	}
	switch {
	case o.TopK < 0:
		return fmt.Errorf("%s: expected a positive integer, got %d", optionTopK, o.TopK)
	case !slices.Contains([]string{"", "rle", "polygons"}, o.Masks):
		return fmt.Errorf("%s: expected rle or polygons, got %q", optionMasks, errtext.Clip(o.Masks))
	case o.Template != "" && strings.Count(o.Template, "{}") != 1:
		return fmt.Errorf("%s: expected a text with {} once, in the place of the label", optionTemplate)
	}
	return nil
}

// Texts returns the options that are set, in a form that ParseOptions reads.
func (o *Options) Texts() map[string]string {
	texts := map[string]string{}
	for name, field := range o.fields() {
		if reflect.ValueOf(field).Elem().IsZero() {
			continue
		}
		if text, isText := field.(*string); isText {
			texts[name] = *text
			continue
		}
		var text strings.Builder
		e := json.NewEncoder(&text)
		e.SetEscapeHTML(false)
		_ = e.Encode(field) // cannot fail: all numbers are finite
		texts[name] = strings.TrimSpace(text.String())
	}
	return texts
}

// Resolve returns the options of a request for the named task, completed by the model's defaults. It refuses those that
// would have no effect, with status 400.
func (s *PhotoSettings) Resolve(task string, o Options) (Options, error) {
	if err := s.checkOptions(Named(Photos, task), &o); err != nil {
		return o, invalid("%v", err)
	}
	o.Threshold = cmp.Or(o.Threshold, s.Threshold)
	o.IoU = cmp.Or(o.IoU, s.IoU)
	o.TopK = cmp.Or(o.TopK, s.TopK)
	o.Masks = cmp.Or(o.Masks, s.Masks)
	o.Template = cmp.Or(o.Template, s.Template)
	if o.Classes == nil {
		o.Classes = s.Classes
	}
	return o, nil
}

func (s *PhotoSettings) checkOptions(t PhotoTask, o *Options) error {
	accepted := t.Traits(&s.Postprocess).Options
	for name, field := range o.fields() {
		switch {
		case reflect.ValueOf(field).Elem().IsZero() || slices.Contains(accepted, name):
			continue
		case name == optionIoU && s.Detector != "":
			return fmt.Errorf("option %s does not apply, because this model removes overlapping objects itself: "+
				"omit it, or export a YOLO model without the argument nms", name)
		}
		return fmt.Errorf("option %s does not apply to the task %s, whose options are: %s",
			name, t.Name(), cmp.Or(strings.Join(accepted, ", "), "none"))
	}
	_, err := s.classFilter(o.Classes)
	return err
}

// classFilter returns a function that reports whether a class is among the named ones. With no names, every class is.
func (s *PhotoSettings) classFilter(names []string) (func(class int) bool, error) {
	if len(names) == 0 {
		return func(int) bool { return true }, nil
	}
	s = s.withBackground()
	isLabel := map[string]bool{}
	for _, name := range names {
		isLabel[name] = false
	}
	wanted := map[int]bool{}
	for class, label := range s.Labels {
		if _, named := isLabel[label]; named {
			isLabel[label] = true
			wanted[class] = true
		}
	}

	for _, name := range names {
		if isLabel[name] {
			continue
		}
		class, err := strconv.Atoi(name)
		if err != nil || s.checkClass(class) != nil {
			return nil, fmt.Errorf("%s: the model has no class %q: use a label or an index", optionClasses, errtext.Clip(name))
		}
		wanted[class] = true
	}
	return func(class int) bool { return wanted[class] }, nil
}

// valueOr returns the value of an option, or byDefault if it is not set.
func valueOr(option *float64, byDefault float64) float64 {
	if option == nil {
		return byDefault
	}
	return *option
}
