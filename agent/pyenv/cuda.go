package pyenv

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/agent/helper"
)

// CheckTorch returns an error if a build of PyTorch cannot use the GPUs of a driver that supports a version of CUDA.
// That version is "" if it is unknown. A driver runs all builds with its major version of CUDA, or an older one.
func CheckTorch(torch helper.Torch, driverCUDA string) error {
	const override = "To run without the GPU in PyTorch, add --cpu-fallback"
	switch {
	case torch.Version == "":
		return nil
	case torch.CUDA == "":
		return fmt.Errorf("PyTorch %s has no CUDA, so it would train on the CPU: install a build with CUDA, such as "+
			"torch from PyPI or pytorch-gpu from conda-forge. %s", torch.Version, override)
	case driverCUDA != "" && major(torch.CUDA) > major(driverCUDA):
		return fmt.Errorf("PyTorch %s needs a driver for CUDA %s, and the node's supports %s: update NVIDIA's driver, "+
			"or install a build of PyTorch for CUDA %d. %s", torch.Version, torch.CUDA, driverCUDA, major(driverCUDA), override)
	}
	return nil
}

func major(version string) int {
	first, _, _ := strings.Cut(version, ".")
	n, _ := strconv.Atoi(first) // both sources give numbers
	return n
}
