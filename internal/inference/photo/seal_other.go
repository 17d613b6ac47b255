//go:build !linux

package photo

import "errors"

func seal() error { return errors.ErrUnsupported }
