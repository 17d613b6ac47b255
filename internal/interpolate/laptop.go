//go:build laptop

package interpolate

import (
	"context"
	"errors"
)

// evaluateInChild fails, because a laptop only checks templates.
func (Scope) evaluateInChild(context.Context, []string) (map[string]any, error) {
	return nil, errors.ErrUnsupported
}
