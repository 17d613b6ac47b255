package sendfiles

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// run sends the working directory, after writing files that contain their names. It returns the results in order.
func run(t *testing.T, send func(name string) error, names ...string) (results, notices string, err error) {
	for _, name := range names {
		rxtest.Must(t, os.MkdirAll(filepath.Dir(name), 0o700))
		rxtest.Must(t, os.WriteFile(name, []byte(name), 0o600))
	}
	var collected, flushed, said strings.Builder
	s := Sender[string]{
		Parallel: 3, Extensions: []string{".jpg"}, Notices: &said,
		Send: func(_ context.Context, content []byte) (string, error) { return string(content), send(string(content)) },
		Done: func(_, result string, err error) error {
			if err == nil {
				collected.WriteString(result + " ")
			}
			return nil
		},
		Flush: func() error {
			flushed.WriteString(collected.String())
			collected.Reset()
			return nil
		},
	}
	err = s.Run(t.Context(), []string{"."})
	return flushed.String(), said.String(), err
}

func TestBadFilesDoNotStopIt(t *testing.T) {
	t.Chdir(t.TempDir())
	rxtest.Must(t, os.Symlink("missing", "broken.jpg"))
	rxtest.Must(t, os.Symlink(".", "loop"))
	results, notices, err := run(t, func(name string) error {
		if name == "b.jpg" {
			return oip.Errorf(415, "no image")
		}
		return nil
	}, "a.jpg", "b.jpg", "sub/c.JPG", "labels.txt", ".cache/d.jpg")

	if want := "a.jpg sub/c.JPG "; results != want {
		t.Errorf("got the results %q, want %q", results, want)
	}
	for _, want := range []string{`"b.jpg": no image`, `"broken.jpg": stat`, "left out 1 file whose extension"} {
		if !strings.Contains(notices, want) {
			t.Errorf("got the notices %q, want %s", notices, want)
		}
	}
	if want := "2 of 4 files failed"; fmt.Sprint(err) != want {
		t.Errorf("got %v, want %s", err, want)
	}
}

func TestRequestsOverlapAndAreRetried(t *testing.T) {
	t.Chdir(t.TempDir())
	var together sync.WaitGroup
	together.Add(3)
	var calls atomic.Int32
	results, _, err := run(t, func(string) error {
		switch n := calls.Add(1); {
		case n <= 3:
			together.Done()
			together.Wait()
			return oip.Errorf(429, "busy")
		case n == 4:
			return errors.New("connection reset")
		}
		return nil
	}, "a.jpg", "b.jpg", "c.jpg")
	if want := "a.jpg b.jpg c.jpg "; err != nil || results != want {
		t.Errorf("got %q, %v; want %q", results, err, want)
	}
}

func TestErrorsOfAllFilesStopIt(t *testing.T) {
	var names []string
	for i := range 30 {
		names = append(names, fmt.Sprintf("%02d.jpg", i))
	}
	for want, failure := range map[string]error{
		"stopped after 0 files, at 00.jpg: denied":     oip.Errorf(403, "denied"),
		"stopped after 0 files, at 00.jpg: no route":   errors.New("no route"),
		"stopped after 19 files, at 19.jpg: no photos": oip.Errorf(422, "no photos"),
	} {
		t.Chdir(t.TempDir())
		if _, _, err := run(t, func(string) error { return failure }, names...); fmt.Sprint(err) != want {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}
