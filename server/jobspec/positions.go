package jobspec

import (
	"bytes"
	"encoding/json"
	"fmt"
	"reflect"
	"regexp"
	"sort"
	"strings"

	"github.com/hashicorp/hcl/v2"
	"github.com/hashicorp/hcl/v2/hclsyntax"
	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/internal/errtext"
)

// Positions maps paths in a job (see Problem.Path) to source lines.
type Positions map[string]int

// inherited matches the paths of blocks that a group or task can inherit from the job.
var inherited = regexp.MustCompile(
	`^group\..+?\.(?:task\..+?\.)?((?:update|reschedule|migrate|vault|secret)(?:\..*)?)$`)

// Line returns the source line of path, falling back to the innermost enclosing block. It returns 0 if neither is
// found.
func (p Positions) Line(path string) int {
	if line, ok := p[path]; ok {
		return line
	}
	if m := inherited.FindStringSubmatch(path); m != nil {
		if line, ok := p[m[1]]; ok {
			return line
		}
	}
	for path != "" {
		cut := strings.LastIndexAny(path, ".[")
		if cut < 0 {
			break
		}
		path = path[:cut]
		if line, ok := p[path]; ok {
			return line
		}
	}
	return p[jobPath]
}

// Servers find positions in their own process. Beyond these limits, a problem gets a less precise line, or none.
const (
	maxStepBytes = 512 // of one element of a path
	maxPositions = 50_000
	maxPathBytes = 8 << 20 // of all paths that one walk builds
	maxOpenings  = 10_000  // brackets and quotes, which bound the parser's depth even if they are unbalanced
)

// jobPath is the path of the job as a whole.
const jobPath = "job"

// join appends an element to a path. Top-level elements have no "job." prefix.
func join(path, step string) string {
	step = errtext.ClipTo(step, maxStepBytes)
	if path == "" || path == jobPath {
		return step
	}
	return path + "." + step
}

// element returns the path of block i among n unlabeled blocks of the same type.
func element(path string, i, n int) string {
	if n == 1 {
		return path
	}
	return fmt.Sprintf("%s[%d]", path, i)
}

// add records the line of a path. The first occurrence wins.
func (p Positions) add(path string, line int) {
	if _, ok := p[path]; !ok && len(p) < maxPositions {
		p[path] = line
	}
}

// positionsOf extracts positions from a source without evaluating it. The result is empty if the source cannot be
// parsed.
func positionsOf(src []byte, format string) Positions {
	p := Positions{}
	openings := 0
	for _, opening := range []string{"{", "(", "[", `"`, "<<"} {
		openings += bytes.Count(src, []byte(opening))
	}
	if openings > maxOpenings || checkSourceLimits("", src) != nil {
		return p
	}
	if format == FormatJSON || isJSON(src) {
		_ = jsonPositions(src, p) // Parse reports unknown keys
		return p
	}
	// A file with syntax errors still yields the blocks before the error.
	if file, _ := hclsyntax.ParseConfig(src, "", hcl.InitialPos); file != nil {
		hclPositions(file, p)
	}
	return p
}

func hclPositions(file *hcl.File, p Positions) {
	body, ok := file.Body.(*hclsyntax.Body)
	if !ok {
		return
	}
	w := hclWalk{pos: p}
	for _, b := range body.Blocks {
		if b.Type == "job" {
			p.add(jobPath, b.TypeRange.Start.Line)
			w.body(b.Body, "")
		}
	}
}

// An hclWalk records the positions in an HCL job, until it has built maxPathBytes of paths.
type hclWalk struct {
	pos   Positions
	built int
}

func (w *hclWalk) add(path string, line int) {
	w.built += len(path)
	w.pos.add(path, line)
}

func (w *hclWalk) exhausted() bool { return w.built > maxPathBytes }

func (w *hclWalk) body(body *hclsyntax.Body, path string) {
	for name, a := range body.Attributes {
		if w.exhausted() {
			return
		}
		at := join(path, name)
		w.add(at, a.NameRange.Start.Line)
		w.object(a.Expr, at)
	}
	seen := map[string]int{}
	for _, b := range body.Blocks {
		if w.exhausted() {
			return
		}
		line := b.TypeRange.Start.Line
		if b.Type == "dynamic" && len(b.Labels) == 1 {
			w.add(join(path, b.Labels[0]), line)
			continue
		}
		at := join(path, strings.Join(append([]string{b.Type}, b.Labels...), "."))
		if path == "" && b.Type == "task" && len(b.Labels) == 1 {
			// A top-level task implies a group with the same name.
			group := "group." + b.Labels[0]
			w.add(group, line)
			at = group + "." + at
		}
		if len(b.Labels) == 0 {
			// Record both forms of the path. A Problem refers to a single block as "constraint", but to the first of
			// several as "constraint[0]".
			numbered := fmt.Sprintf("%s[%d]", at, seen[b.Type])
			seen[b.Type]++
			w.add(numbered, line)
			w.body(b.Body, numbered)
		}
		w.add(at, line)
		w.body(b.Body, at)
	}
}

// object adds the keys of `name = { key = … }`.
func (w *hclWalk) object(e hclsyntax.Expression, path string) {
	o, ok := e.(*hclsyntax.ObjectConsExpr)
	if !ok {
		return
	}
	for _, item := range o.Items {
		if w.exhausted() {
			return
		}
		key := hcl.ExprAsKeyword(item.KeyExpr)
		if k, ok := item.KeyExpr.(*hclsyntax.ObjectConsKeyExpr); ok && key == "" {
			if t, ok := k.Wrapped.(*hclsyntax.TemplateExpr); ok && t.IsStringLiteral() {
				v, _ := t.Value(nil)
				key = v.AsString()
			}
		}
		if key != "" {
			w.add(join(path, key), item.KeyExpr.Range().Start.Line)
		}
	}
}

// jsonWalk traverses a JSON job together with its Go type. The type's hcl tags supply the paths.
type jsonWalk struct {
	pos     Positions
	newline []int // offsets of the newlines
	unknown Problems
}

// jsonPositions records the positions of a JSON job in p and returns a problem for each unknown key. It stops early
// on invalid JSON.
func jsonPositions(src []byte, p Positions) Problems {
	w := &jsonWalk{pos: p}
	for i, c := range src {
		if c == '\n' {
			w.newline = append(w.newline, i)
		}
	}
	body := src
	base := 0
	if raw, at, ok := jobKey(src); ok {
		body = raw
		base = at
	}
	p.add(jobPath, w.line(base))
	w.value(body, base, reflect.TypeFor[api.Job](), "")
	return w.unknown
}

func (w *jsonWalk) line(offset int) int { return sort.SearchInts(w.newline, offset) + 1 }

// jobKey finds the key "Job" in a JSON object. It returns the value and the value's offset.
func jobKey(src []byte) (json.RawMessage, int, bool) {
	var found json.RawMessage
	at := 0
	members(src, func(key string, _ int, v json.RawMessage, offset int) {
		if key == "Job" {
			found = v
			at = offset
		}
	})
	return found, at, found != nil
}

// members calls f for each member of a JSON object, passing the offsets of the key and the value in src.
func members(src []byte, f func(key string, keyAt int, value json.RawMessage, valueAt int)) {
	dec := json.NewDecoder(bytes.NewReader(src))
	if t, err := dec.Token(); err != nil || t != json.Delim('{') {
		return
	}
	for dec.More() {
		t, err := dec.Token()
		key, ok := t.(string)
		if err != nil || !ok {
			return
		}
		keyAt := int(dec.InputOffset()) - 1
		var v json.RawMessage
		if dec.Decode(&v) != nil {
			return
		}
		f(key, keyAt, v, int(dec.InputOffset())-len(v))
	}
}

func (w *jsonWalk) value(raw json.RawMessage, base int, t reflect.Type, path string) {
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	switch t.Kind() {
	case reflect.Struct:
		members(raw, func(key string, keyAt int, v json.RawMessage, at int) {
			f, ok := fieldFold(t, key)
			if !ok {
				w.unknown = append(w.unknown, Problem{
					Path: orJob(path), Line: w.line(base + keyAt),
					Text: "unknown key " + quote(key) + errtext.DidYouMean(key, fieldNames(t)),
				})
				return
			}
			step := join(path, hclName(f))
			if !isLabeledList(f.Type) {
				w.pos.add(step, w.line(base+keyAt))
			}
			w.value(v, base+at, f.Type, step)
		})
	case reflect.Map:
		members(raw, func(key string, keyAt int, v json.RawMessage, at int) {
			w.pos.add(join(path, key), w.line(base+keyAt))
		})
	case reflect.Slice:
		dec := json.NewDecoder(bytes.NewReader(raw))
		if _, err := dec.Token(); err != nil {
			return
		}
		for i := 0; dec.More(); i++ {
			var v json.RawMessage
			if dec.Decode(&v) != nil {
				return
			}
			at := base + int(dec.InputOffset()) - len(v)
			if label, ok := jsonLabel(v, t.Elem()); ok {
				w.pos.add(join(path, label), w.line(at))
				w.value(v, at, t.Elem(), join(path, label))
				continue
			}
			numbered := fmt.Sprintf("%s[%d]", path, i)
			w.pos.add(numbered, w.line(at))
			w.value(v, at, t.Elem(), numbered)
			if i == 0 {
				w.value(v, at, t.Elem(), path)
			}
		}
	}
}

// jsonLabel returns the label of a block in JSON form, such as a group's Name.
func jsonLabel(raw json.RawMessage, t reflect.Type) (label string, ok bool) {
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	field, ok := labelField(t)
	if !ok {
		return "", false
	}
	members(raw, func(key string, _ int, v json.RawMessage, _ int) {
		if strings.EqualFold(key, field) {
			_ = json.Unmarshal(v, &label) // parseJSON reports a label of the wrong type
		}
	})
	return label, true
}

func orJob(path string) string {
	if path == "" {
		return jobPath
	}
	return path
}
