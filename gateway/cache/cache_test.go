package cache

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"testing"

	"go.uber.org/goleak"

	"github.com/rxvision/rxvision/gateway/cache/redistest"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// TestFailuresAreNotShared checks that Get calls the loader again after a shared load fails or an entry turns out to
// be corrupt.
func TestFailuresAreNotShared(t *testing.T) {
	s := New(NewMemory(1<<20), slog.New(slog.DiscardHandler))
	good := func(bool) ([]byte, bool, error) {
		y := oip.FromFloat32("y", []int64{1}, []float32{1})
		entry, err := PackTensors(&oip.Response{ModelName: "m", Outputs: []oip.Tensor{y}})
		return entry, true, err
	}
	get := func(key string) (r *oip.Response, hit bool, err error) {
		hit, err = s.Get(t.Context(), key, good, func(entry []byte) (err error) {
			r, err = UnpackTensors(entry)
			return err
		})
		return r, hit, err
	}
	f := &flight{done: make(chan struct{}), err: context.DeadlineExceeded}
	close(f.done)
	s.flights["k"] = f
	if r, hit, err := get("k"); err != nil || hit || r.ModelName != "m" {
		t.Errorf("after a failed shared load: Get = %+v, %t, %v", r, hit, err)
	}
	if err := s.store.Put(t.Context(), "torn", []byte("\x01\x00\x00\x00{")); err != nil {
		t.Fatal(err)
	}
	for _, want := range []bool{false, true} {
		if r, hit, err := get("torn"); err != nil || hit != want || r.ModelName != "m" {
			t.Errorf("corrupt entry: Get = %+v, %t, %v", r, hit, err)
		}
	}
}

func TestTornBody(t *testing.T) {
	entry := PackBody([]byte("text"))
	for size := range len(entry) {
		if body, err := UnpackBody(entry[:size]); err == nil {
			t.Errorf("%d bytes: got %q, want an error", size, body)
		}
	}
}

func TestDigest(t *testing.T) {
	one := func(change func(*oip.Request)) string {
		r := &oip.Request{
			ID: "1", Inputs: []oip.Tensor{
				oip.FromFloat32("x", []int64{1, 2}, []float32{1, 2}), oip.FromFloat32("y", []int64{1}, []float32{3}),
			},
		}
		change(r)
		return Digest(r)
	}
	same := one(func(*oip.Request) {})
	for what, change := range map[string]func(*oip.Request){
		"id":       func(r *oip.Request) { r.ID = "2" },
		"priority": func(r *oip.Request) { r.Parameters = map[string]any{"priority": uint64(1), "timeout": uint64(9)} },
		"encoding": func(r *oip.Request) { r.BinaryOutput = true },
	} {
		if one(change) != same {
			t.Errorf("%s: digest changed, want it unchanged", what)
		}
	}
	for what, change := range map[string]func(*oip.Request){
		"shape":        func(r *oip.Request) { r.Inputs[0].Shape = []int64{2, 1} },
		"name":         func(r *oip.Request) { r.Inputs[0].Name = "z" },
		"data":         func(r *oip.Request) { r.Inputs[0].Data = slices.Clone(r.Inputs[0].Data); r.Inputs[0].Data[0]++ },
		"type":         func(r *oip.Request) { r.Inputs[0].Datatype = "INT32" },
		"fewer inputs": func(r *oip.Request) { r.Inputs = r.Inputs[:1] },
		"outputs":      func(r *oip.Request) { r.Outputs = []oip.Output{{Name: "p"}} },
		"classes":      func(r *oip.Request) { r.Outputs = []oip.Output{{Name: "p", Classes: 3}} },
		"parameter":    func(r *oip.Request) { r.Parameters = map[string]any{"temperature": "1"} },
	} {
		if one(change) == same {
			t.Errorf("%s: digest did not change", what)
		}
	}
}

// TestCaches checks Get and Put on both stores.
func TestCaches(t *testing.T) {
	check := func(c Store) {
		t.Helper()
		value := bytes.Repeat([]byte("v\x00"), 1000)
		if got, err := c.Get(t.Context(), "k"); got != nil || err != nil {
			t.Errorf("before Put: Get = %q, %v", got, err)
		}
		if err := c.Put(t.Context(), "k", value); err != nil {
			t.Fatal(err)
		}
		if got, err := c.Get(t.Context(), "k"); !bytes.Equal(got, value) || err != nil {
			t.Errorf("after Put: got %d bytes, %v", len(got), err)
		}
	}
	memory := NewMemory(10_000)
	check(memory)
	for i := range 100 {
		_ = memory.Put(t.Context(), fmt.Sprint(i), make([]byte, 1000))
	}
	if n := memory.(*memoryStore).all.Weight(); n > 10_000 || n < 5_000 {
		t.Errorf("store holds %d bytes, want 5000 to 10000", n)
	}
	t.Run("Redis", func(t *testing.T) {
		server := redistest.Start(t, redistest.RandomHost())
		c, err := NewRedis("redis://"+server.Addr, RedisOptions{})
		if err != nil {
			t.Fatal(err)
		}
		defer c.(*redisStore).Close()
		check(c)
		server.Stop()
		if _, err := c.Get(t.Context(), "k"); err == nil {
			t.Error("Get succeeded after Redis stopped")
		}
		if _, err := c.Get(t.Context(), "k"); !errors.Is(err, errPaused) {
			t.Errorf("Get after a failure: got %v, want errPaused", err)
		}
	})
}
