package hook

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// AddMarker adds the example hook to the list for the duration of a test.
func AddMarker(t *testing.T) {
	original := hooks
	t.Cleanup(func() { hooks = original })
	hooks = slices.Concat(hooks, []entry{
		{"marker", newMarker},
	})
}

func TestDesignShowsExample(t *testing.T) {
	design, err := os.ReadFile("../DESIGN.md")
	if err != nil {
		t.Fatal(err)
	}
	example, err := os.ReadFile("marker_test.go")
	if err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(string(design), string(example)) {
		t.Error("the example in DESIGN.md differs from marker_test.go")
	}
}

func TestEachHookHasItsOwnNameAndFile(t *testing.T) {
	seen := map[string]bool{}
	for _, e := range hooks {
		if _, err := os.Stat(e.name + ".go"); err != nil {
			t.Error(err)
		}
		if seen[e.name] {
			t.Errorf("two hooks store their state as %q", e.name)
		}
		seen[e.name] = true
	}
}

// recorder logs its steps and fails BeforeStart with err.
type recorder struct {
	base
	steps *[]string
	err   error
}

func (r recorder) BeforeStart(context.Context, *driver.Config) error {
	*r.steps = append(*r.steps, "start "+r.name)
	return r.err
}

func (r recorder) AfterExit() { *r.steps = append(*r.steps, "exit "+r.name) }

func TestChainStopsAtFailureAndUnwinds(t *testing.T) {
	cause := errors.New("broken")
	for _, c := range []struct {
		err   error
		event string
		retry bool
	}{
		{cause, driver.EventSetupFailure, false},
		{retryable(driver.EventDownloadFailed, "download_error", cause), driver.EventDownloadFailed, true},
	} {
		var steps []string
		chain := Chain{
			recorder{base{name: "a"}, &steps, nil},
			recorder{base{name: "b"}, &steps, c.err},
			recorder{base{name: "c"}, &steps, nil},
		}
		failure := chain.BeforeStart(t.Context(), &driver.Config{})
		if failure == nil || failure.Event.Type != c.event || failure.Retryable != c.retry {
			t.Errorf("failure = %#v, want event %q, retryable %t", failure, c.event, c.retry)
		}
		chain.AfterExit()
		if want := []string{"start a", "start b", "exit c", "exit b", "exit a"}; !slices.Equal(steps, want) {
			t.Errorf("steps = %q, want %q", steps, want)
		}
	}
}

func TestHooksIgnoreTheNameOfTheDriver(t *testing.T) {
	namesDriver := regexp.MustCompile(`\.Driver\b|driver\.(Driver[A-Z]\w+|IsContainer)`)
	files, err := filepath.Glob("*.go")
	rxtest.Must(t, err)
	for _, file := range files {
		text, err := os.ReadFile(file)
		rxtest.Must(t, err)
		if use := namesDriver.Find(text); use != nil && !strings.HasSuffix(file, "_test.go") {
			t.Errorf("%s uses %s: ask the task's driver.Sandbox instead", file, use)
		}
	}
}
