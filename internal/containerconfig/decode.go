package containerconfig

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/interpolate"
)

// decoder fills tagged structs from JSON values and collects every problem.
//
// HCL turns a block into a list of maps and an attribute into a map, and job files use both for the same option. So
// the decoder accepts either shape everywhere. It also converts between strings, numbers and booleans, as HCL does.
//
// An error message quotes a value only if the value is invalid for its option's type. A password has no format to
// violate, so it is never quoted.
type decoder struct {
	expand   func(string) any // nil at submission, when variables are unknown
	problems []Problem
}

// A parser is a type that job files write as a string.
type parser interface{ parse(text string) error }

// A completer is a block with defaults or required keys.
type completer interface{ complete() error }

func (d *decoder) errorf(path, format string, args ...any) {
	d.problems = append(d.problems, Problem{Field: path, Message: fmt.Sprintf(format, args...)})
}

func (d *decoder) value(to reflect.Value, v any, tag reflect.StructTag, path string) {
	_, isParser := to.Addr().Interface().(parser)
	written, isString := v.(string)
	if isString && d.expand != nil {
		value := d.expand(written)
		if _, isString := value.(string); !isString {
			inner := decoder{expand: func(text string) any { return text }}
			if inner.value(to, value, tag, path); len(inner.problems) > 0 { // the problems may quote a secret
				d.errorf(path, "the value of %q does not suit this option", errtext.Clip(written))
			}
			return
		}
	}
	switch {
	case isString && d.expand == nil && interpolate.IsTemplate(written) && to.Kind() == reflect.Map:
	case v == nil: // the same as omitting the key
	case isParser && isString:
		d.scalar(to, v, tag, path)
	case to.Kind() == reflect.Pointer:
		to.Set(reflect.New(to.Type().Elem()))
		d.value(to.Elem(), v, tag, path)
	case to.Kind() == reflect.Slice && !isParser:
		d.list(to, v, tag, path)
	case to.Kind() == reflect.Map:
		d.mapping(to, v, tag, path)
	case len(keys(to.Type())) > 0:
		d.block(to, v, path)
	default:
		d.scalar(to, v, tag, path)
	}
}

// list appends to a slice. A single value counts as a list of one.
func (d *decoder) list(to reflect.Value, v any, tag reflect.StructTag, path string) {
	items, ok := v.([]any)
	if !ok {
		items = []any{v}
	}
	for i, item := range items {
		at := path
		if len(items) > 1 {
			at = fmt.Sprintf("%s[%d]", path, i)
		}
		elem := reflect.New(to.Type().Elem()).Elem()
		d.value(elem, item, tag, at)
		// Drop zero values, except for strings: an empty string is a valid command argument.
		if _, isString := elem.Interface().(string); isString || !elem.IsZero() {
			to.Set(reflect.Append(to, elem))
		}
	}
}

func (d *decoder) mapping(to reflect.Value, v any, tag reflect.StructTag, path string) {
	if to.IsNil() {
		to.Set(reflect.MakeMap(to.Type()))
	}
	entries := d.entries(v, path)
	for _, name := range slices.Sorted(maps.Keys(entries)) {
		elem := reflect.New(to.Type().Elem()).Elem()
		d.value(elem, entries[name], tag, join(path, errtext.Clip(name)))
		if d.expand != nil {
			name = fmt.Sprint(d.expand(name))
		}
		to.SetMapIndex(reflect.ValueOf(name), elem)
	}
}

// maxHints limits the searches for a similar option, which are expensive.
const maxHints = 50

func (d *decoder) block(to reflect.Value, v any, path string) {
	before := len(d.problems)
	fields := keys(to.Type())
	entries := d.entries(v, path)
	for _, name := range slices.Sorted(maps.Keys(entries)) {
		at := join(path, errtext.Clip(name))
		if f, ok := fields[name]; ok {
			d.value(to.FieldByIndex(f.Index), entries[name], f.Tag, at)
			continue
		}
		hint := ""
		if len(d.problems) < maxHints {
			hint = errtext.DidYouMean(name, slices.Sorted(maps.Keys(fields)))
		}
		d.errorf(at, "unknown container option %q%s", errtext.Clip(name), hint)
	}
	if c, ok := to.Addr().Interface().(completer); ok && len(d.problems) == before {
		if err := c.complete(); err != nil {
			d.errorf(path, "%v", err)
		}
	}
}

// entries returns the non-null entries of a map, or of all maps in a list.
func (d *decoder) entries(v any, path string) map[string]any {
	all := map[string]any{}
	switch v := v.(type) {
	case map[string]any:
		maps.Copy(all, v)
	case []any:
		for _, item := range v {
			maps.Copy(all, d.entries(item, path))
		}
	default:
		d.errorf(path, "must be a block or a map")
	}
	maps.DeleteFunc(all, func(_ string, v any) bool { return v == nil })
	return all
}

func (d *decoder) scalar(to reflect.Value, v any, tag reflect.StructTag, path string) {
	var text string
	switch v := v.(type) {
	case string:
		text = v
	case bool:
		text = strconv.FormatBool(v)
	case float64:
		text = strconv.FormatFloat(v, 'f', -1, 64)
	default:
		d.errorf(path, "must be a single value, not a list or a block")
		return
	}
	written := text // messages quote the unexpanded text, because a variable may hold a secret
	if d.expand != nil {
		text = fmt.Sprint(d.expand(text))
	}
	switch {
	case text == "":
	case strings.Contains(text, "\x00"):
		d.errorf(path, "must not contain a NUL character")
	case d.expand == nil && interpolate.IsTemplate(text):
		if to.Kind() == reflect.String {
			to.SetString(text)
		}
	default:
		if err := parse(to.Addr().Interface(), text, tag); err != nil {
			d.errorf(path, "invalid value %q: %v", errtext.Clip(written), err)
		}
	}
}

// parse parses text and stores the result through the pointer in its first argument. An error describes the expected
// form.
func parse(to any, text string, tag reflect.StructTag) (err error) {
	switch to := to.(type) {
	case parser:
		return to.parse(text)
	case *string:
		*to = text
		if allowed := strings.Fields(tag.Get("oneof")); len(allowed) > 0 && !slices.Contains(allowed, text) {
			return errors.New("use " + strings.Join(allowed, " or "))
		}
	case *bool:
		if *to, err = strconv.ParseBool(text); err != nil {
			return errors.New("use true or false")
		}
	case *int64:
		var low, high int64
		_, _ = fmt.Sscan(tag.Get("range"), &low, &high) // every number has this tag
		*to, err = strconv.ParseInt(text, 10, 64)
		if inRange := low <= *to && *to <= high; err != nil || !inRange {
			return fmt.Errorf("use a whole number from %d to %d", low, high)
		}
	case *time.Duration:
		if *to, err = time.ParseDuration(text); err != nil || *to < 0 {
			return errors.New(`use a duration such as "5m"`)
		}
	case *netip.Addr:
		if *to, err = netip.ParseAddr(text); err != nil {
			return errors.New("use an IP address")
		}
	default:
		panic(fmt.Sprintf("containerconfig: no parser for %T", to))
	}
	return nil
}

// keys returns the fields of a struct by option name. It returns nil for other types.
func keys(t reflect.Type) map[string]reflect.StructField {
	if t.Kind() != reflect.Struct {
		return nil
	}
	fields := map[string]reflect.StructField{}
	for f := range t.Fields() {
		for name := range strings.FieldsSeq(f.Tag.Get("key")) {
			fields[name] = f
		}
	}
	return fields
}

func join(path, name string) string { return strings.Trim(path+"."+name, ".") }
