package route

import (
	"slices"
	"strings"
)

// URLPath returns the path for which Find returns m. The parts are not escaped.
func (m Match) URLPath() string {
	elements := m.variants[0]
	if i := slices.IndexFunc(m.variants, hasVersion); i >= 0 && m.Version != "" {
		elements = m.variants[i]
	}
	var filled []string
	for _, element := range elements {
		if part, suffix, isPart := strings.Cut(element, "}"); isPart {
			value, named := map[string]string{"{model": m.Model, "{version": m.Version}[part]
			if !named {
				value = m.Part
			}
			element = value + suffix
		}
		filled = append(filled, element)
	}
	return strings.Join(filled, "/")
}

func hasVersion(elements []string) bool { return slices.Contains(elements, "versions") }
