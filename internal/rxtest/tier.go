// Package rxtest holds the helpers that tests in any package share.
//
// Tests run in three tiers, and each tier includes the one before it. A test belongs to the quick tier, which
// `make test` runs, unless it calls Require:
//
//	rxtest.Require(t, rxtest.Root, rxtest.Programs("nft"))  // make test-integration
//	rxtest.Require(t, rxtest.Integration)                   // the same tier, only because the test is slow
//	rxtest.Require(t, rxtest.Part("night-shift"))           // make test-night-shift
//
// RXVISION_TEST_TIER selects the tier for `go test`: quick (the default), integration, long or long/PART.
package rxtest

import (
	"os"
	"os/exec"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
)

// A tier is a set of tests that run together.
type tier int

const (
	quick tier = iota
	integration
	long
)

// otherTier starts the message of a test that another command runs. tools/test/gotestsum counts these apart from skips.
const otherTier = "OTHER_TIER "

// selected returns the tier to run and, for the long tier, the name of a part.
func selected() (tier, string) {
	setting := os.Getenv("RXVISION_TEST_TIER")
	if part, ok := strings.CutPrefix(setting, "long/"); ok {
		return long, part
	}
	switch setting {
	case "", "quick":
		return quick, ""
	case "integration":
		return integration, ""
	case "long":
		return long, ""
	}
	panic("unknown RXVISION_TEST_TIER " + setting + ": use quick, integration, long or long/PART")
}

// ByTier returns the size of a test, such as its number of rounds, in the tier that is running.
func ByTier[T any](quickSize, integrationSize, longSize T) T {
	t, _ := selected()
	return [...]T{quickSize, integrationSize, longSize}[t]
}

// InLongTier reports whether a test should run its long variant.
func InLongTier() bool { return ByTier(false, false, true) }

// Race reports whether the test was built with the race detector.
func Race() bool {
	info, ok := debug.ReadBuildInfo()
	return ok && slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"})
}

// A Need is a tier, or a prerequisite that implies one.
type Need struct {
	tier    tier
	part    string
	noRace  bool
	missing func() string // returns what the host lacks and how to get it, or ""
}

var (
	// Integration is for a test that is too slow for `make test`, or that needs more than `make run` does.
	Integration = Need{tier: integration}

	// NoRace is for a test that cannot run with the race detector. `make test` runs without it.
	NoRace = Need{noRace: true}

	// Root is for a test that must run as root. It implies Integration.
	Root = Need{tier: integration, missing: func() string {
		if os.Geteuid() != 0 {
			return "this test needs root"
		}
		return ""
	}}
)

// Part is for a test of the long tier that only `make test-NAME` runs, because it needs that target's preparation.
func Part(name string) Need { return Need{tier: long, part: name} }

// Programs is for a test that runs other programs, given as names on PATH or as paths. It implies Integration.
func Programs(names ...string) Need {
	return Need{tier: integration, missing: func() string {
		for _, name := range names {
			if _, err := exec.LookPath(name); err != nil {
				return name + " is missing: run `make deps`"
			}
		}
		return ""
	}}
}

// Require skips the test unless its tier is running and the host meets all needs. In CI, a need that is not met fails
// the run, unless test/repo/skips.txt lists the test.
func Require(tb testing.TB, needs ...Need) {
	tb.Helper()
	running, part := selected()
	for _, need := range needs {
		switch {
		case need.part != "" && need.part != part:
			tb.Skipf("%srun `make test-%s`", otherTier, need.part)
		case need.noRace && Race():
			tb.Skipf("%srun it without the race detector", otherTier)
		}
	}
	if running == quick && slices.ContainsFunc(needs, func(n Need) bool { return n.tier == integration }) {
		tb.Skipf("%srun `make test-integration`", otherTier)
	}

	for _, need := range needs {
		if need.missing == nil {
			continue
		}
		if reason := need.missing(); reason != "" {
			tb.Skip(reason)
		}
	}
}
