package cli

import (
	"runtime"
	"runtime/debug"
)

// Version is the program's version. It ends in -dev between releases, and `make release` then appends the commit.
var Version = "0.5.0-dev"

// commit is the source revision. `make release` sets it with the linker; other builds get it from the go command.
var commit = "unknown"

// BuildInfo identifies a build of the program.
type BuildInfo struct {
	Version, Commit, Go, Platform string
}

// Build returns the BuildInfo of the running program.
func Build() BuildInfo {
	b := BuildInfo{
		Version: Version, Commit: commit, Go: runtime.Version(), Platform: runtime.GOOS + "/" + runtime.GOARCH,
	}
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, s := range info.Settings {
			if s.Key == "vcs.revision" {
				b.Commit = s.Value
			}
		}
	}
	return b
}
