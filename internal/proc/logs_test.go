package proc

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestLogRotation(t *testing.T) {
	spec := sh(t, `i=100; while [ $i -lt 200 ]; do echo "line $i"; i=$((i+1)); done`)
	// Each file holds 11 lines of 9 bytes.
	spec.Stdout.MaxFiles = 3
	spec.Stdout.MaxBytes = 100
	for run := range 2 {
		if st, _ := mustRun(t, spec); !st.Success() {
			t.Fatalf("run %d: %v", run, st)
		}
		r, err := openRotator(spec.Stdout)
		if err != nil {
			t.Fatal(err)
		}
		n := r.indices()
		r.Close()
		slices.Sort(n)
		if len(n) != 3 || n[2] != n[0]+2 || n[0] == 0 {
			t.Fatalf("run %d: got log files %v, want the newest three", run, n)
		}
		var all strings.Builder
		for _, i := range n {
			b, err := os.ReadFile(pathOf(r, i))
			if err != nil {
				t.Fatal(err)
			}
			if len(b) > 100 || b[len(b)-1] != '\n' {
				t.Errorf("file %d: %q", i, b)
			}
			all.Write(b)
		}
		if !strings.HasSuffix(all.String(), "line 198\nline 199\n") || strings.Count(all.String(), "\n") < 23 {
			t.Errorf("run %d: retained log is %q, want at least the last 23 lines", run, all.String())
		}
	}
}

func TestBothStreamsInOneLog(t *testing.T) {
	spec := sh(t, `echo out; echo err >&2; echo out`)
	spec.Stderr = spec.Stdout
	if _, out := mustRun(t, spec); out != "out\nerr\nout\n" {
		t.Errorf("unexpected log %q", out)
	}
}

func TestNoLogs(t *testing.T) {
	spec := sh(t, `echo x; echo y >&2`)
	spec.Stdout = LogFiles{}
	spec.Stderr = LogFiles{}
	if st, _ := mustRun(t, spec); !st.Success() {
		t.Error(st)
	}
}

func TestRotatorKeepsLines(t *testing.T) {
	for _, c := range []struct {
		name   string
		writes []string
		want   []string
	}{
		{"fits", []string{"ab\n", "cd\n"}, []string{"ab\ncd\n"}},
		{"line starts in the next file", []string{"abcdef\n", "ghijkl\n"}, []string{"abcdef\n", "ghijkl\n"}},
		{"split between lines", []string{"abc\ndef\nghi\n"}, []string{"abc\ndef\n", "ghi\n"}},
		{"line longer than a file", []string{strings.Repeat("x", 25)}, []string{"xxxxxxxxxx", "xxxxxxxxxx", "xxxxx"}},
		{"exactly full", []string{"123456789\n", "a"}, []string{"123456789\n", "a"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			r, err := openRotator(LogFiles{Dir: t.TempDir(), Name: "x", MaxBytes: 10, MaxFiles: 9})
			if err != nil {
				t.Fatal(err)
			}
			defer r.Close()
			for _, w := range c.writes {
				if n, err := r.Write([]byte(w)); n != len(w) || err != nil {
					t.Errorf("write: %d, %v", n, err)
				}
			}
			var got []string
			for i := range r.index + 1 {
				b, err := os.ReadFile(pathOf(r, i))
				if err != nil {
					t.Fatal(err)
				}
				got = append(got, string(b))
			}
			if fmt.Sprint(got) != fmt.Sprint(c.want) {
				t.Errorf("files %q, want %q", got, c.want)
			}
		})
	}
}

func TestFullDiskLosesLogNotTask(t *testing.T) {
	r, err := openRotator(LogFiles{Dir: t.TempDir(), Name: "x"})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { r.Close() }()
	r.file.Close()
	if r.file, err = os.OpenFile("/dev/full", os.O_WRONLY, 0); err != nil { // every write fails with ENOSPC
		t.Fatal(err)
	}
	for range 2 {
		if n, err := r.Write([]byte("12345")); n != 5 || err != nil {
			t.Fatalf("write: %d, %v", n, err)
		}
	}
	if err := r.next(); err != nil { // simulate freed disk space
		t.Fatal(err)
	}
	r.Write([]byte("67890\n"))
	b, err := os.ReadFile(pathOf(r, 1))
	if err != nil {
		t.Fatal(err)
	}
	if s := string(b); !strings.Contains(s, "10 bytes of this log were lost") || !strings.HasSuffix(s, "67890\n") {
		t.Errorf("unexpected log %q", s)
	}
}

// TestLogsFollowNoLinks replaces a log file with a link or FIFO, as a command could. The next supervisor must not
// write to the replacement.
func TestLogsFollowNoLinks(t *testing.T) {
	secret := filepath.Join(t.TempDir(), "secret")
	if err := os.WriteFile(secret, []byte("key\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, replace := range map[string]func(log string) error{
		"symbolic link": func(log string) error { return os.Symlink(secret, log) },
		"hard link":     func(log string) error { return os.Link(secret, log) },
		"FIFO":          func(log string) error { return unix.Mkfifo(log, 0o666) },
	} {
		t.Run(name, func(t *testing.T) {
			spec := sh(t, `echo from the task`)
			if err := replace(filepath.Join(spec.Dir, spec.Stdout.Name+".0")); err != nil {
				t.Fatal(err)
			}
			if st, out := mustRun(t, spec); !st.Success() || out != "from the task\n" {
				t.Errorf("%v, log %q", st, out)
			}
			if text, err := os.ReadFile(secret); err != nil || string(text) != "key\n" {
				t.Errorf("the link target was modified: got %q, %v", text, err)
			}
		})
	}
}

// TestLogsIgnoreOtherUsersFiles lets another user take some names of the series, as a task could.
func TestLogsIgnoreOtherUsersFiles(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	dir := t.TempDir()
	for _, name := range []string{"x.1", "x.2", "x.99"} {
		rxtest.Must(t, os.WriteFile(filepath.Join(dir, name), []byte("planted"), 0o600))
		rxtest.Must(t, os.Chown(filepath.Join(dir, name), 65534, 65534))
	}
	r, err := openRotator(LogFiles{Dir: dir, Name: "x", MaxBytes: 4, MaxFiles: 2})
	rxtest.Must(t, err)
	defer r.Close()
	r.Write([]byte("one\ntwo\n"))

	if got := r.indices(); !slices.Equal(got, []int{0, 3}) {
		t.Errorf("the series has the files %v, want 0 and 3", got)
	}
	for i, want := range []string{"one\n", "planted", "planted", "two\n"} {
		if got, err := os.ReadFile(pathOf(r, i)); string(got) != want {
			t.Errorf("file %d: got %q, %v, want %q", i, got, err, want)
		}
	}
}

func pathOf(r *rotator, i int) string { return filepath.Join(r.Dir, r.name(i)) }

func TestExitOnFullDisk(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	spec := sh(t, `cat /dev/zero >filler; echo last words; exit 3`)
	rxtest.Must(t, unix.Mount("tmpfs", spec.Dir, "tmpfs", 0, "size=2m"))
	t.Cleanup(func() { rxtest.Must(t, unix.Unmount(spec.Dir, unix.MNT_DETACH)) })

	st, out := mustRun(t, spec)
	if st.Code != 3 {
		t.Errorf("got %v, want exit code 3", st)
	}
	if out != "last words\n" {
		t.Errorf("got the log %q, want the last words", out)
	}

	id, err := Find(t.Context(), spec.StatusFile)
	rxtest.Must(t, err)
	if st, err := Collect(id); st.Code != 3 {
		t.Errorf("the next agent got %v, %v; want exit code 3", st, err)
	}
}
