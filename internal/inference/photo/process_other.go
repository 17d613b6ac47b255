//go:build !linux

package photo

import (
	"errors"
	"os"
	"os/exec"
)

func seal() error { return errors.ErrUnsupported }

func newSharedFile() (*os.File, error) { return nil, errors.ErrUnsupported }

func startQuietly(cmd *exec.Cmd) error { return cmd.Start() }
