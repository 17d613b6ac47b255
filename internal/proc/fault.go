package proc

import (
	"errors"
	"slices"
	"syscall"
)

var hostFaults = []error{syscall.ENOSPC, syscall.EIO, syscall.EROFS, syscall.ENOMEM, syscall.EMFILE, syscall.ENFILE}

// IsHostFault reports whether err comes from a failing or exhausted host, so that the same call may work on another.
func IsHostFault(err error) bool {
	return slices.ContainsFunc(hostFaults, func(fault error) bool { return errors.Is(err, fault) })
}
