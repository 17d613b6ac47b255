package registry

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
)

// memStore applies commands serially to a real state.
type memStore struct {
	mu    sync.Mutex
	state *state.State
	index uint64
	rules uint64
	fail  error
	clock func() time.Time // if nil, the index serves as the time
}

func (m *memStore) State() *state.State { return m.state }

func (m *memStore) Apply(_ context.Context, c state.Command) (state.Result, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.fail != nil {
		return state.Result{}, m.fail
	}
	m.index++
	*state.StampOf(c) = state.Stamp{RequestID: fmt.Sprint(m.index), Time: int64(m.index), Rules: m.rules}
	if m.clock != nil {
		state.StampOf(c).Time = m.clock().UnixNano()
	}
	res, err := m.state.Apply(m.index, state.EncodeCommand(c))
	if err == nil && res.Err != nil {
		err = res.Err
	}
	return res, err
}

// checker reads artifacts as a node would, and rejects those that start with "bad".
type checker struct{ blobs *blob.Store }

func (c checker) CheckModel(ctx context.Context, m *cluster.ModelRef) (*cluster.ModelVersion, error) {
	d, err := blob.ParseDigest(m.Digest)
	if err != nil {
		return nil, err
	}
	r, _, err := c.blobs.Open(ctx, d, 0)
	if err != nil {
		return nil, err
	}
	defer r.Close()
	b, err := io.ReadAll(r)
	if err != nil {
		return nil, err
	}
	if int64(len(b)) != m.Size {
		return nil, fmt.Errorf("read %d of %d bytes", len(b), m.Size)
	}
	if strings.HasPrefix(string(b), "bad") {
		return nil, cluster.Errorf(cluster.CodeInvalid, "the file is not an ONNX model")
	}
	return &cluster.ModelVersion{
		Platform: "onnxruntime_onnx", Inputs: []cluster.TensorSpec{{Name: "x", Datatype: "FP32", Shape: []int64{-1}}},
	}, nil
}

func newRegistry(t *testing.T) (*Registry, *memStore) {
	blobs, err := blob.OpenStore(t.Context(), "file://"+t.TempDir(), nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { blobs.Close() })
	store := &memStore{state: state.NewState()}
	return New(Config{
		Store: store, Blobs: blobs, Checker: checker{blobs}, MaxModel: 1 << 20, Logger: slog.New(slog.DiscardHandler),
	}), store
}

func count(t *testing.T, b Blobs) (n int) {
	for _, err := range b.List(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		n++
	}
	return n
}

func TestPushRecordsVersions(t *testing.T) {
	r, store := newRegistry(t)
	for i, body := range []string{"one", "two", "one"} {
		v, err := r.Push(t.Context(), "fashion", cluster.DefaultNamespace, "d", nil, strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		if want := []uint64{1, 2, 1}[i]; v.Version != want || v.Size != 3 || v.Inputs[0].Name != "x" {
			t.Errorf("push %d: got %+v, want version %d", i, v, want)
		}
		rc, size, err := r.Open(t.Context(), v.Digest, 1)
		if err != nil {
			t.Fatal(err)
		}
		b, _ := io.ReadAll(rc)
		rc.Close()
		if size != 3 || string(b) != body[1:] {
			t.Errorf("Open at offset 1: got %q and size %d, want %q and 3", b, size, body[1:])
		}
	}
	if _, err := store.Apply(t.Context(), &state.SetAlias{Model: "fashion", Alias: "production", Version: 2}); err != nil {
		t.Fatal(err)
	}
	if m := store.state.Snapshot().Model(nil, "fashion"); m.Aliases["production"] != 2 || m.LatestVersion != 2 {
		t.Errorf("got model %+v, want both the alias and the latest version to be 2", m)
	}
}

// A new model belongs to the namespace it was pushed to.
func TestPushRecordsTheNamespace(t *testing.T) {
	r, store := newRegistry(t)
	if _, err := r.Push(t.Context(), "first", cluster.DefaultNamespace, "", nil, strings.NewReader("first")); err != nil {
		t.Fatal(err)
	}
	if m := store.state.Snapshot().Model(nil, "first"); m.Namespace != cluster.DefaultNamespace {
		t.Errorf("the model belongs to namespace %q, want %q", m.Namespace, cluster.DefaultNamespace)
	}
}

func TestRejectedPushLeavesNothing(t *testing.T) {
	r, store := newRegistry(t)
	if _, err := r.Push(t.Context(), "kept", cluster.DefaultNamespace, "", nil, strings.NewReader("good")); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		name, body string
		code       cluster.Code
	}{
		{"fashion", "bad file", cluster.CodeInvalid},
		{"fashion", "", cluster.CodeInvalid},
		{"-x/../y", "good", cluster.CodeInvalid},
		{"fashion", strings.Repeat("x", 2<<20), cluster.CodeTooLarge},
	} {
		_, err := r.Push(t.Context(), c.name, cluster.DefaultNamespace, "", nil, strings.NewReader(c.body))
		if cluster.CodeOf(err) != c.code {
			t.Errorf("push %q of %d bytes: got %v, want code %s", c.name, len(c.body), err, c.code)
		}
	}
	unknown := &cluster.ModelOrigin{AllocID: "00000000-0000-0000-0000-000000000001"}
	_, err := r.Push(t.Context(), "fashion", cluster.DefaultNamespace, "", unknown, strings.NewReader("new"))
	if cluster.CodeOf(err) != cluster.CodeNotFound {
		t.Errorf("push from an unknown allocation: got %v, want CodeNotFound", err)
	}
	if n := count(t, r.cfg.Blobs); n != 1 {
		t.Errorf("got %d blobs, want only the recorded one", n)
	}
	if ms := store.state.Snapshot().Models(nil); len(ms) != 1 {
		t.Errorf("got models %+v, want one", ms)
	}
	_, _, err = r.Open(t.Context(), "sha256:"+strings.Repeat("1", 64), 0)
	if cluster.CodeOf(err) != cluster.CodeNotFound {
		t.Errorf("unknown artifact: got %v, want CodeNotFound", err)
	}
}

func TestSweepDeletesUnreferencedArtifacts(t *testing.T) {
	dir := t.TempDir()
	blobs, err := blob.OpenStore(t.Context(), "file://"+dir, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer blobs.Close()
	r := New(Config{
		Store: &memStore{state: state.NewState()}, Blobs: blobs, Checker: checker{blobs},
		Logger: slog.New(slog.DiscardHandler),
	})
	if _, err := r.Push(t.Context(), "kept", cluster.DefaultNamespace, "", nil, strings.NewReader("good")); err != nil {
		t.Fatal(err)
	}
	for _, body := range []string{"orphan, old", "orphan, young"} {
		if _, _, err := blobs.Put(t.Context(), strings.NewReader(body), 100); err != nil {
			t.Fatal(err)
		}
	}
	young := blob.Sum([]byte("orphan, young")).Hex()
	err = filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() || strings.Contains(path, young) {
			return err
		}
		old := time.Now().Add(-2 * sweepAge)
		return os.Chtimes(path, old, old)
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := r.Sweep(t.Context()); err != nil {
		t.Fatal(err)
	}
	if n := count(t, blobs); n != 3 {
		t.Errorf("got %d blobs after the first sweep, want all 3", n)
	}
	for digest := range r.unused.Since {
		r.unused.Since[digest] = time.Now().Add(-sweepAge)
	}
	if err := r.Sweep(t.Context()); err != nil {
		t.Fatal(err)
	}
	if n := count(t, blobs); n != 2 {
		t.Errorf("got %d blobs, want the recorded one and the recent one", n)
	}
}

// hookChecker is a checker that calls a function before each check.
type hookChecker struct {
	checker
	do func()
}

func (m hookChecker) CheckModel(ctx context.Context, ref *cluster.ModelRef) (*cluster.ModelVersion, error) {
	m.do()
	return m.checker.CheckModel(ctx, ref)
}

// TestServersShareAStore checks that a push rejected by one server does not delete files needed by a concurrent push
// to another.
func TestServersShareAStore(t *testing.T) {
	blobs, err := blob.OpenStore(t.Context(), "file://"+t.TempDir()+"?shared=true", nil)
	if err != nil {
		t.Fatal(err)
	}
	defer blobs.Close()
	c := Config{
		Store: &memStore{state: state.NewState()}, Blobs: blobs, Checker: checker{blobs},
		Logger: slog.New(slog.DiscardHandler),
	}
	other := New(c)
	c.Checker = hookChecker{checker{blobs}, func() {
		_, err := other.PushDir(t.Context(), "b", cluster.DefaultNamespace, "", nil,
			tarOf(t, map[string]string{"labels.txt": "cat"}), anyModel)
		if err == nil {
			t.Error("a directory without a model was accepted")
		}
	}}
	v, err := New(c).PushDir(t.Context(), "a", cluster.DefaultNamespace, "", nil,
		tarOf(t, map[string]string{"1/model.onnx": "model a", "labels.txt": "cat"}), anyModel)
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range v.Manifest.Files {
		rc, _, err := other.Open(t.Context(), f.Digest, 0)
		if err != nil {
			t.Errorf("recorded file %s is missing: %v", f.Path, err)
			continue
		}
		rc.Close()
	}
}

func TestConcurrentPushOfOneArtifact(t *testing.T) {
	r, _ := newRegistry(t)
	var wg sync.WaitGroup
	for i := range 2 * DefaultMaxPushes {
		wg.Add(1)
		go func() {
			defer wg.Done()
			_, err := r.Push(t.Context(), fmt.Sprintf("m%d", i%2), cluster.DefaultNamespace, "", nil,
				strings.NewReader("same bytes"))
			if err != nil {
				t.Error(err)
			}
		}()
	}
	wg.Wait()
	if n := count(t, r.cfg.Blobs); n != 1 {
		t.Errorf("got %d blobs, want 1", n)
	}
}

// A write that times out may still commit, and the version would then need its artifact.
func TestUnknownOutcomeKeepsPushedBytes(t *testing.T) {
	r, store := newRegistry(t)
	store.fail = context.DeadlineExceeded
	_, err := r.Push(t.Context(), "m", cluster.DefaultNamespace, "", nil, strings.NewReader("one"))
	if !errors.Is(err, store.fail) {
		t.Fatalf("got %v, want %v", err, store.fail)
	}
	if n := count(t, r.cfg.Blobs); n != 1 {
		t.Errorf("got %d artifacts, want 1", n)
	}
}
