package photo

import (
	"github.com/rxvision/rxvision/internal/seccomp"
)

// seal limits this process to its two pipes. The error matches errors.ErrUnsupported if the kernel cannot do that.
func seal() error { return seccomp.AllowOnly(seccomp.RuntimeCalls) }
