package helper

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// The methods of a helper that has fallen into a tenant's hands.
const (
	echo    Method[Attached, Attached] = "echo"
	hang    Method[None, None]         = "hang"
	hoard   Method[int, None]          = "hoard" // MiB
	explore Method[Attached, []string] = "explore"
)

func TestMain(m *testing.M) {
	proc.Main()
	if len(os.Args) < 2 || os.Args[1] != Arg {
		goleak.VerifyTestMain(m)
	}
	socket, err := proc.EnterChild()
	if err != nil {
		panic(err)
	}

	c := NewConn(socket)
	echo.Handle(c, func(ctx context.Context, in Attached) (Attached, error) {
		return Store.Call(ctx, c, StoreRequest{Attached: in})
	})
	hang.Handle(c, func(ctx context.Context, _ None) (None, error) {
		Notice.Call(ctx, c, Message{})
		select {}
	})
	var kept [][]byte
	hoard.Handle(c, func(_ context.Context, mebibytes int) (None, error) {
		for range mebibytes {
			kept = append(kept, bytes.Repeat([]byte{1}, 1<<20))
		}
		return None{}, nil
	})
	explore.Handle(c, func(_ context.Context, in Attached) ([]string, error) {
		return reachable(int(in.Files[0].Fd())), nil
	})
	c.Serve()
}

// reachable returns what this process can do, given a directory.
func reachable(dir int) (done []string) {
	for _, name := range []string{"own", "roots", "../beside", "/etc/passwd", "/../exe", "/proc/self/exe"} {
		if _, err := unix.Openat(dir, name, unix.O_RDONLY, 0); err == nil {
			done = append(done, name)
		}
	}
	_, socketErr := unix.Socket(unix.AF_INET, unix.SOCK_STREAM, 0)
	for name, err := range map[string]error{"socket": socketErr, "signal": unix.Kill(0, 0), "chroot": unix.Chroot("/")} {
		if err == nil {
			done = append(done, name)
		}
	}
	return append(done, fmt.Sprint("as ", os.Geteuid()))
}

func start(t *testing.T, p *Pool, o Options) *Helper {
	h, err := p.Start(o)
	rxtest.Must(t, err)
	t.Cleanup(h.Close)
	return h
}

func wantEnd(t *testing.T, h *Helper, reason string) {
	t.Helper()
	<-h.child.Done()
	<-h.ctx.Done()
	if err := h.Err(); !errors.Is(err, ErrEnded) || !strings.Contains(err.Error(), reason) {
		t.Errorf("the helper ended with %v, want %q", err, reason)
	}
}

func TestCallsInBothDirections(t *testing.T) {
	refusal := cluster.Errorf(cluster.CodeForbidden, "no data")
	h := start(t, NewPool(proc.Capabilities{}, DefaultLimits), Options{
		Store: func(_ context.Context, r StoreRequest) ([]byte, error) {
			if r.Data == nil {
				return nil, refusal
			}
			return bytes.ToUpper(r.Data), nil
		},
	})
	for _, size := range []int{1, 4 << 20, 7 << 20} {
		got, err := echo.Call(t.Context(), h.Conn, Attached{Data: bytes.Repeat([]byte("a"), size)})
		rxtest.Must(t, err)
		if !bytes.Equal(got.Data, bytes.Repeat([]byte("A"), size)) {
			t.Errorf("got %d bytes, %.10q, want %d of A", len(got.Data), got.Data, size)
		}
	}
	if _, err := echo.Call(t.Context(), h.Conn, Attached{}); !errors.Is(err, refusal) {
		t.Errorf("got %v, want the handler's error with its code", err)
	}
}

func TestLimits(t *testing.T) {
	poolWith := func(t *testing.T, change func(*Limits)) *Pool {
		t.Parallel()
		limits := DefaultLimits
		change(&limits)
		return NewPool(proc.Capabilities{}, limits)
	}

	t.Run("stall", func(t *testing.T) {
		h := start(t, poolWith(t, func(l *Limits) { l.Stall = time.Millisecond }), Options{})
		hang.Call(t.Context(), h.Conn, None{})
		wantEnd(t, h, "no progress")
	})
	t.Run("ignored cancellation", func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		h := start(t, poolWith(t, func(l *Limits) { l.Cancel = 0 }), Options{Notice: func(Message) { cancel() }})
		if _, err := hang.Call(ctx, h.Conn, None{}); !errors.Is(err, context.Canceled) {
			t.Errorf("got %v, want the cancellation", err)
		}
		wantEnd(t, h, "did not stop")
	})
	t.Run("memory", func(t *testing.T) {
		h := start(t, poolWith(t, func(l *Limits) { l.Memory = 128 << 20 }), Options{})
		if _, err := hoard.Call(t.Context(), h.Conn, 512); !errors.Is(err, ErrEnded) {
			t.Errorf("got %v, want the helper's end", err)
		}
	})
	t.Run("memory of a namespace", func(t *testing.T) {
		h := start(t, poolWith(t, func(l *Limits) { l.NamespaceMemory = 1 << 20 }), Options{})
		hoard.Call(t.Context(), h.Conn, 48)
		wantEnd(t, h, "of the namespace have over 1 MiB")
	})
}

func TestConfinement(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	const user = 79_997
	dir := filepath.Join(t.TempDir(), "work")
	rxtest.Must(t, os.Mkdir(dir, 0o755))
	for name, mode := range map[string]os.FileMode{"own": 0o600, "roots": 0o600, "../beside": 0o644} {
		rxtest.Must(t, os.WriteFile(filepath.Join(dir, name), nil, mode))
	}
	rxtest.Must(t, os.Chown(filepath.Join(dir, "own"), user, user))

	pool := NewPool(proc.Probe(t.Context(), ""), DefaultLimits)
	for want, o := range map[string]Options{
		"[as 65534]": {}, "[own as 79997]": {UID: user, GID: user}, "[own roots as 65534]": {AnyOwner: true},
	} {
		t.Run(want, func(t *testing.T) {
			h := start(t, pool, o)
			files, err := h.OpenDir(dir)
			rxtest.Must(t, err)
			defer files.Close()
			got, err := explore.Call(t.Context(), h.Conn, files)
			rxtest.Must(t, err)
			if fmt.Sprint(got) != want {
				t.Errorf("the helper reaches %v, want %s", got, want)
			}
		})
	}
}

func TestTransfersHaveAShareForEachNamespace(t *testing.T) {
	pool := NewPool(proc.Capabilities{}, DefaultLimits)
	arrived := make(chan struct{}, maxPacks+2)
	proceed := make(chan struct{})
	var calls sync.WaitGroup
	send := func(namespace string, packs int) *Helper {
		h := start(t, pool, Options{Namespace: namespace, Store: func(context.Context, StoreRequest) ([]byte, error) {
			arrived <- struct{}{}
			<-proceed
			return nil, nil
		}})
		for range packs {
			calls.Go(func() {
				if _, err := echo.Call(t.Context(), h.Conn, Attached{Data: make([]byte, 1<<20)}); err != nil {
					t.Error(err)
				}
			})
		}
		return h
	}
	defer calls.Wait()
	defer close(proceed)

	send("red", maxPacks)
	send("blue", 1)
	for range maxPacks + 1 {
		<-arrived
	}
	late := send("red", 1)
	rxtest.Await(t, "a further pack of the namespace waits", func() bool {
		late.mu.Lock()
		defer late.mu.Unlock()
		return late.queued
	})
	if len(arrived) > 0 {
		t.Error("the further pack has passed")
	}
}

func TestCompanionsShareTheNamespacesMemory(t *testing.T) {
	pool := NewPool(proc.Capabilities{}, Limits{NamespaceMemory: 100 << 20})
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	ended := make(chan string, 3)
	var counting sync.WaitGroup
	for name, mib := range map[string]int64{"red small": 50, "red large": 60, "blue largest": 100} {
		counting.Go(func() {
			if pool.Count(ctx, strings.Fields(name)[0], func() int64 { return idleMemory + mib<<20 }) != nil {
				ended <- name
				cancel()
			}
		})
	}

	counting.Wait()
	if len(ended) != 1 {
		t.Fatalf("%d processes must end, want 1", len(ended))
	}
	if got := <-ended; got != "red large" {
		t.Errorf("%q must end, want the largest of red", got)
	}
}
