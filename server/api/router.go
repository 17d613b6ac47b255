package api

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"unicode"

	"github.com/rxvision/rxvision/internal/errtext"
)

// route is one row of the route table. Its pattern is matched against the path's decoded segments, and the first match
// wins. `:name` matches one non-empty segment, which may contain escaped slashes. `*name` matches one or more segments,
// so that job IDs can also contain unescaped slashes. The first of these segments must not be empty.
type route struct {
	method  string // empty matches all methods; PUT also matches POST, as in Nomad
	pattern string
	access  access // required capabilities
	handle  handlerFunc
	socket  bool // the handler responds over a WebSocket
	foreign bool // the route is MLflow's, and so are its parameters and the form of its errors

	segments []string
	audit    auditRule
}

// handlerFunc serves a request and returns the body of the response.
type handlerFunc func(*Server, *request) (any, error)

// Constructors for the rows of the route table.
var (
	get       = routeFor(http.MethodGet)
	put       = routeFor(http.MethodPut)
	del       = routeFor(http.MethodDelete)
	anyMethod = routeFor("")
)

func routeFor(method string) func(pattern string, handle handlerFunc, rule access) route {
	return func(pattern string, handle handlerFunc, rule access) route {
		return route{method: method, pattern: pattern, handle: handle, access: rule}
	}
}

// webSocket returns a GET route whose handler responds over a WebSocket.
func webSocket(pattern string, handle handlerFunc, rule access) route {
	r := get(pattern, handle, rule)
	r.socket = true
	return r
}

// accepts reports whether the route serves a method. Monitors and download tools send HEAD to what needs no token.
func (r *route) accepts(method string) bool {
	if method == http.MethodHead && r.access.scope == scopeOpen {
		method = http.MethodGet
	}
	return r.method == method || r.method == ""
}

// router indexes routes by the path segment after /v1.
type router map[string][]*route

func newRouter(table []route, filters []AuditFilter) router {
	rt := router{}
	for _, entry := range table {
		r := &entry // a copy, because all servers share the table
		r.segments = strings.Split(r.pattern, "/")
		r.audit = newAuditRule(r, filters)
		rt[routeKey(r.segments)] = append(rt[routeKey(r.segments)], r)
	}
	return rt
}

// routeKey returns the path segment after /v1.
func routeKey(segments []string) string {
	if len(segments) > 2 && segments[1] == "v1" {
		return segments[2]
	}
	return ""
}

// find returns the route for a request and its path parameters. The path must still be escaped.
func (rt router) find(method, path string) (*route, map[string]string, error) {
	origMethod := method
	if method == http.MethodPost {
		method = http.MethodPut
	}
	segments := strings.Split(path, "/")
	for i, escaped := range segments {
		var err error
		if segments[i], err = url.PathUnescape(escaped); err != nil {
			return nil, nil, badRequest("invalid path: %v", err)
		}
	}
	// The first pattern that matches the path wins. If that route is for another method, consider only later routes
	// with the same pattern.
	var matched *route
	for _, r := range rt[routeKey(segments)] {
		params, ok := match(r.segments, segments)
		if !ok || matched != nil && r.pattern != matched.pattern {
			continue
		}
		if r.accepts(method) {
			return r, params, nil
		}
		matched = r
	}
	if matched != nil {
		return nil, nil, errMethod
	}
	if plain, err := url.PathUnescape(path); err == nil && !strings.ContainsFunc(plain, unicode.IsControl) {
		path = plain
	}
	return nil, nil, &statusError{http.StatusNotFound, fmt.Errorf("no such route: %s %s", origMethod, errtext.Clip(path))}
}

// match compares a pattern with a path, both split at slashes.
func match(pattern, segments []string) (map[string]string, bool) {
	var params map[string]string
	set := func(name, value string) {
		if params == nil {
			params = map[string]string{}
		}
		params[name] = value
	}
	for i, p := range pattern {
		if strings.HasPrefix(p, "*") {
			rest := pattern[i+1:]
			n := len(segments) - i - len(rest) // segments consumed by the wildcard
			if n < 1 || segments[i] == "" {
				return nil, false
			}
			tail, ok := match(rest, segments[i+n:])
			if !ok {
				return nil, false
			}
			set(p[1:], strings.Join(segments[i:i+n], "/"))
			for name, value := range tail {
				set(name, value)
			}
			return params, true
		}
		if i >= len(segments) {
			return nil, false
		}
		switch {
		case strings.HasPrefix(p, ":"):
			if segments[i] == "" {
				return nil, false
			}
			set(p[1:], segments[i])
		case p != segments[i]:
			return nil, false
		}
	}
	return params, len(pattern) == len(segments)
}
