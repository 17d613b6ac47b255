package route

import (
	"fmt"
	"path"
	"slices"
	"strings"
)

// ServiceMethods lists the methods that can reach a plain HTTP service.
const ServiceMethods = "GET POST PUT PATCH DELETE"

// ServicePaths lists what may reach a plain HTTP service. Each element is a method, a space and a path. A path that
// ends with /* stands for everything below it.
type ServicePaths []string

// ParseServicePaths parses a list such as "POST /predict, GET /items/*".
func ParseServicePaths(list string) (paths ServicePaths, _ error) {
	for item := range strings.SplitSeq(list, ",") {
		words := strings.Fields(item)
		valid := len(words) == 2 && slices.Contains(strings.Fields(ServiceMethods), words[0]) &&
			isPlainPath(strings.TrimSuffix(words[1], "*")) && !strings.Contains(strings.TrimSuffix(words[1], "/*"), "*")
		if !valid {
			return nil, fmt.Errorf(`%.100q is not a method (%s) and a path, such as "POST /predict" or "GET /items/*"`,
				strings.TrimSpace(item), strings.ReplaceAll(ServiceMethods, " ", ", "))
		}
		paths = append(paths, words[0]+" "+words[1])
	}
	return paths, nil
}

// Allow reports whether a request may pass. The path is decoded.
func (s ServicePaths) Allow(method, path string) bool {
	if method == "HEAD" {
		method = "GET"
	}
	request := method + " " + path
	return isPlainPath(path) && slices.ContainsFunc(s, func(listed string) bool {
		prefix, isTree := strings.CutSuffix(listed, "*")
		return request == listed || (isTree && strings.HasPrefix(request, prefix))
	})
}

// isPlainPath reports whether all servers read a path in the same way.
func isPlainPath(p string) bool {
	special := func(r rune) bool { return r < ' ' || r == 0x7f || strings.ContainsRune(`\%;?#`, r) }
	clean := p == path.Clean(p) || (p == path.Clean(p)+"/" && p != "//")
	return strings.HasPrefix(p, "/") && clean && !strings.ContainsFunc(p, special)
}
