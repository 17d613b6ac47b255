// Package workdir defines how servers ask a node about the working directory of a run.
package workdir

import (
	"path"
	"strings"
)

// Operations of a FileRequest whose path is relative to the allocation's checkpoint directory.
const (
	OpList   = "work-ls"     // returns a list of apitype.RunFile
	OpEvents = "work-events" // likewise, for the event files in all folders, with paths as names
	OpRead   = "work-read"
)

// MaxEventFiles limits the event files of a directory that are read.
const MaxEventFiles = 1000

// The file beside an allocation's logs that holds a list of apitype.UsageSample. Tasks can change it.
const (
	UsageFile = ".usage"
	UsagePath = "alloc/logs/" + UsageFile
)

// Limits of a UsageFile.
const (
	MaxUsageSamples = 240
	MaxUsageBytes   = 32 << 10
)

// IsEventFile reports whether TensorBoard would read the file at a path.
func IsEventFile(name string) bool { return strings.Contains(path.Base(name), "tfevents") }
