package show

import (
	"strconv"
	"strings"

	"github.com/docker/go-units"
)

// MiB formats an amount of memory in a form that ParseMiB accepts.
func MiB(mib int64) string {
	if mib%1024 == 0 {
		return strconv.FormatInt(mib/1024, 10) + "G"
	}
	return strconv.FormatInt(mib, 10) + "M"
}

// ParseMiB parses an amount of memory, or a number of MiB. Units are powers of 1024, as in Docker and Slurm.
func ParseMiB(text string) (mib int64, ok bool) {
	if n, err := strconv.ParseUint(text, 10, 31); err == nil {
		return int64(n), true
	}
	bytes, err := units.RAMInBytes(strings.TrimSuffix(text, "i")) // Kubernetes writes 16Gi
	hasUnit := strings.ContainsAny(text, "kKmMgGtT")
	if err != nil || !hasUnit || bytes < units.MiB {
		return 0, false
	}
	return bytes / units.MiB, true
}
