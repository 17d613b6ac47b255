// Package route holds the one table of inference routes. The gateway, the worker, the node's proxy, the console and the
// reference all read it. ARCHITECTURE.md explains how to add a route.
package route

import (
	"slices"
	"strings"

	"github.com/rxvision/rxvision/internal/acl"
)

// A Route is a row of Table.
type Route struct {
	// Name is the label "call" in metrics. Routes that do the same share it.
	Name string
	// Method lists the HTTP methods, separated by spaces. GET includes HEAD.
	Method string
	// Pattern is a path in which {x} stands for one element, {x...} for the rest, and [x] is optional.
	Pattern string
	// Needs lists capabilities, of which the caller must have one for the model. If there are none, the route is public
	// or shows each caller only its own models.
	Needs []acl.Capability
	Codec Codec
	On    Backends
	// Streams is set if the route generates its answer, and can send it as server-sent events. Two answers to one
	// request may then differ, so none is cached or compared.
	Streams bool

	// ID is the index of Name in Names.
	ID       int
	variants [][]string // the elements of Pattern, with and without each optional part
}

// Codec is the format of a route's requests and answers.
type Codec int

// The values of Codec.
const (
	NoModel Codec = iota // the route runs no model
	Tensors              // the Open Inference Protocol
	Predict              // KServe's V1 protocol
	Photo                // an image file in, JSON out
	JSON                 // an object that names its model, as in OpenAI's API
	Form                 // multipart/form-data with a field that names the model
	Opaque               // whatever a plain HTTP service takes
)

// Backends is a set of the kinds of replica. A gateway serves every route.
type Backends int

// The elements of Backends.
const (
	Worker Backends = 1 << iota // the onnx driver, and `rxvision serve`
	OIP                         // a job's own server of the Open Inference Protocol
	OpenAI                      // a job's own server of the OpenAI API
	HTTP                        // a job's own plain HTTP service
)

// BackendOf returns the kind of replica for a value of rx_model_protocol. A worker has none.
func BackendOf(protocol string) Backends { return backends[protocol] }

var backends = map[string]Backends{"": Worker, "oip": OIP, "openai": OpenAI, "http": HTTP}

// Example returns a request that a model with this kind of replica serves, for error messages.
func (b Backends) Example(model string) string {
	switch b {
	case OpenAI:
		return "a route of the OpenAI API, such as POST /v1/chat/completions"
	case HTTP:
		return "a path below /v1/models/" + model + "/http/"
	}
	return "POST /v2/models/" + model + "/infer"
}

// Infers reports whether the route runs a model.
func (r *Route) Infers() bool { return r.Codec != NoModel }

// OnlyCounts reports whether the route counts the tokens of a prompt without using any.
func (r *Route) OnlyCounts() bool { return r.Name == CountTokens || r.Name == InputTokens }

// NamesModelInBody reports whether a request's body, and not its path, names the model.
func (r *Route) NamesModelInBody() bool { return r.Codec == JSON || r.Codec == Form }

// Allows reports whether the route takes an HTTP method.
func (r *Route) Allows(method string) bool {
	if method == "HEAD" {
		method = "GET"
	}
	for allowed := range strings.FieldsSeq(r.Method) {
		if allowed == method {
			return true
		}
	}
	return false
}

// Allow returns the value of the header Allow.
func (r *Route) Allow() string { return strings.ReplaceAll(r.Method, " ", ", ") }

// Names lists the names of the routes, each once.
var Names = namesOf(Table)

func namesOf(table []*Route) (names []string) {
	for _, r := range table {
		if r.ID == len(names) {
			names = append(names, r.Name)
		}
	}
	return names
}

// Named returns the first route with the given name. It panics if there is none.
func Named(name string) *Route {
	return Table[slices.IndexFunc(Table, func(r *Route) bool { return r.Name == name })]
}

func build(rows []Route) (table []*Route) {
	ids := map[string]int{}
	for _, r := range rows {
		if _, known := ids[r.Name]; !known {
			ids[r.Name] = len(ids)
		}
		r.ID = ids[r.Name]
		for _, pattern := range expand(r.Pattern) {
			r.variants = append(r.variants, strings.Split(pattern, "/"))
		}
		table = append(table, &r)
	}
	return table
}

// expand returns a pattern with and without each of its optional parts.
func expand(pattern string) []string {
	before, rest, found := strings.Cut(pattern, "[")
	if !found {
		return []string{pattern}
	}
	optional, after, _ := strings.Cut(rest, "]")
	return append(expand(before+after), expand(before+optional+after)...)
}

// A Match is a route with the parts of a path. Parts that the path lacks are "".
type Match struct {
	*Route
	Model, Version string
	Part           string // any other part of the pattern: a task, a project, a region or the rest of the path
}

// Find returns the route for a path, whatever its method. It does not allocate.
func Find(path string) (m Match, found bool) {
	for _, r := range Table {
		for _, elements := range r.variants {
			if m = (Match{Route: r}); m.bind(elements, path) {
				return m, true
			}
		}
	}
	return Match{}, false
}

// bind reports whether a path has the given elements, and sets the parts.
func (m *Match) bind(elements []string, path string) bool {
	more := true
	for _, want := range elements {
		if !more {
			return false
		}
		if strings.HasSuffix(want, "...}") {
			m.Part = path
			return true
		}
		var got string
		got, path, more = strings.Cut(path, "/")
		if !m.bindElement(want, got) {
			return false
		}
	}
	return !more
}

func (m *Match) bindElement(want, got string) bool {
	if !strings.HasPrefix(want, "{") {
		return got == want
	}
	name, suffix, _ := strings.Cut(want[1:], "}")
	value, ok := strings.CutSuffix(got, suffix)
	if !ok || value == "" {
		return false
	}

	switch name {
	case "model":
		m.Model = value
	case "version":
		m.Version = value
	default:
		m.Part = value
		limited := choices[name]
		return limited == nil || slices.Contains(limited, value)
	}
	isKServeVerb := m.Name == ModelReady && strings.Contains(value, ":") // such as :explain
	return !isKServeVerb
}
