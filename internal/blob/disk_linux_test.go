package blob

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
	"golang.org/x/sys/unix"
)

// mustMountSmall mounts a 1 MiB file system and returns its path.
func mustMountSmall(t *testing.T) string {
	t.Helper()
	rxtest.Require(t, rxtest.Root)
	dir := t.TempDir()
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size=1m"); err != nil {
		t.Skipf("mounting a small file system needs root: %v", err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(dir, 0); err != nil {
			t.Error(err)
		}
	})
	return dir
}

func TestPutOnAFullDisk(t *testing.T) {
	stored, err := OpenStore(t.Context(), "file://"+mustMountSmall(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer stored.Close()
	for range 3 { // leftovers from these attempts would make the final Put fail
		d, n, err := stored.Put(t.Context(), bytes.NewReader(random(1, 2<<20)), math.MaxInt64)
		if !errors.Is(err, ErrNoSpace) || d != (Digest{}) || n != 0 {
			t.Errorf("Put of 2 MiB on a disk of 1 MiB = %s, %d, %v; want ErrNoSpace", d, n, err)
		}
		if got := leftovers(t, stored); len(got) != 0 {
			t.Errorf("leftover files: %v", got)
		}
	}
	mustPut(t, stored, random(2, 700_000))
}

func TestSmallWritesLeaveTheReserve(t *testing.T) {
	dir := mustMountSmall(t)
	s := mustOpenStore(t, "file://"+dir)
	objects, err := s.Sub(t.Context(), "objects")
	rxtest.Must(t, err)
	rxtest.Must(t, objects.Fits(10_000))
	for i := 0; err == nil; i++ {
		_, _, err = s.Put(t.Context(), strings.NewReader(fmt.Sprint(i, strings.Repeat("x", 10_000))), math.MaxInt64)
	}

	if free, spare, _ := diskSpace(dir); !errors.Is(err, ErrNoSpace) || free < spare-4096 {
		t.Errorf("Put = %v with %d bytes free, want ErrNoSpace with about %d", err, free, spare)
	}
	if err := objects.Fits(20_000); !errors.Is(err, ErrNoSpace) {
		t.Errorf("Fits = %v, want ErrNoSpace", err)
	}
}

func TestPutThatCannotBeStaged(t *testing.T) {
	s := mustOpenStore(t, "mem://")
	t.Setenv("TMPDIR", mustMountSmall(t))
	if _, _, err := s.Put(t.Context(), bytes.NewReader(random(1, 2<<20)), math.MaxInt64); !errors.Is(err, ErrNoSpace) {
		t.Errorf("Put = %v, want ErrNoSpace", err)
	}
	mustPut(t, s, random(2, 700_000))
}

func TestGetOnAFullDisk(t *testing.T) {
	dir := mustMountSmall(t)
	c, err := OpenCache(dir, 1<<30, slog.New(slog.DiscardHandler), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	get := func(b []byte) error {
		_, release, err := c.Get(t.Context(), Sum(b), int64(len(b)),
			func(_ context.Context, _ Digest, offset int64) (io.ReadCloser, error) {
				return io.NopCloser(bytes.NewReader(b[offset:])), nil
			})
		if err == nil {
			release()
		}
		return err
	}
	if err := get(random(1, 2<<20)); !errors.Is(err, ErrNoSpace) {
		t.Errorf("Get = %v, want ErrNoSpace", err)
	}
	if err := get(random(2, 700_000)); err != nil {
		t.Errorf("the failed download did not free its space: %v", err)
	}
	checkInvariants(t, c)
}

// TestPutIsDurable traces the system calls of a Put. The data must be synced before the rename. The directory entries
// of the blob and its new parent must be synced before Put returns.
func TestPutIsDurable(t *testing.T) {
	rxtest.Require(t, rxtest.Programs("strace"))
	root := t.TempDir()
	trace := filepath.Join(t.TempDir(), "trace")
	b := random(1, 300_000)
	cmd := exec.Command("strace", "-f", "-y", "-qq", "-e", "trace=write,fsync,fdatasync,rename,renameat,renameat2",
		"-e", "signal=none",
		"-o", trace, os.Args[0], "file://"+root)
	cmd.Env = append(os.Environ(), childVariable+"=put")
	cmd.Stdin = bytes.NewReader(b)
	out, err := cmd.Output()
	if err != nil {
		var exit *exec.ExitError
		if errors.As(err, &exit) && strings.Contains(string(exit.Stderr), "ptrace") {
			t.Skipf("strace is not permitted here: %s", exit.Stderr)
		}
		t.Fatal(err)
	}
	d := Sum(b)
	if !strings.HasSuffix(strings.TrimSpace(string(out)), d.String()) {
		t.Fatalf("the child printed %q, want %s at the end", out, d)
	}
	calls := string(mustRead(t, trace))
	at := 0
	store := regexp.QuoteMeta(root)
	for _, want := range []string{
		`write\(\d+<` + store + `/tmp/put-\d+>`,
		`fsync\(\d+<` + store + `/tmp/put-\d+>`,
		`rename\w*\(.*/tmp/put-\d+", .*/sha256/` + d.Hex()[:2] + `/` + d.Hex() + `"`,
		`fsync\(\d+<` + store + `/sha256/` + d.Hex()[:2] + `>`,
		`fsync\(\d+<` + store + `/sha256>`,
		`write\(1<.*` + d.String()[:20],
	} {
		found := regexp.MustCompile(want).FindStringIndex(calls[at:])
		if found == nil {
			t.Fatalf("system call %s is missing or out of order:\n%s", want, calls)
		}
		at += found[1]
	}
}
