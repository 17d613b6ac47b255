package blob

import (
	"bytes"
	"context"
	"io"
	"strings"
	"sync"
	"time"
)

// memBackend keeps objects in memory, for tests and experiments.
type memBackend struct {
	mu      sync.Mutex
	objects map[string]memObject
}

type memObject struct {
	data    []byte // never modified
	modTime time.Time
}

func (m *memBackend) Open(_ context.Context, key string) (io.ReadCloser, int64, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	o, ok := m.objects[key]
	if !ok {
		return nil, 0, ErrNotFound
	}
	return io.NopCloser(bytes.NewReader(o.data)), int64(len(o.data)), nil
}

func (m *memBackend) Put(_ context.Context, key string, data []byte, exclusive bool) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if _, ok := m.objects[key]; ok && exclusive {
		return ErrExists
	}
	m.objects[key] = memObject{data: bytes.Clone(data), modTime: time.Now()}
	return nil
}

func (m *memBackend) Upload(ctx context.Context, key string, r io.Reader) error {
	data, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	return m.Put(ctx, key, data, false)
}

func (m *memBackend) Remove(_ context.Context, key string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.objects, key)
	return nil
}

func (m *memBackend) List(_ context.Context, dir string) ([]Object, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	var objects []Object
	for key, o := range m.objects {
		rest, ok := strings.CutPrefix(key, dir)
		if !ok {
			continue
		}
		if name, _, nested := strings.Cut(rest, "/"); nested {
			objects = append(objects, Object{Name: name, Dir: true})
		} else {
			objects = append(objects, Object{Name: name, Size: int64(len(o.data)), ModTime: o.modTime})
		}
	}
	return objects, nil
}

func (m *memBackend) Close() error { return nil }
