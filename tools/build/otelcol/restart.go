package main

import (
	"context"
	"maps"
	"slices"
	"sync"

	"go.opentelemetry.io/collector/component"
	"go.opentelemetry.io/collector/exporter"
	"go.opentelemetry.io/collector/extension/xextension/storage"
)

// safeStart keeps an exporter from losing batches if the process is killed while it starts. The standard queue then
// deletes the batches that were in flight, and only afterwards stores them again. safeStart postpones the deletion.
type safeStart struct{ exporter.Logs }

func (e safeStart) Start(ctx context.Context, host component.Host) error {
	extensions := maps.Clone(host.GetExtensions())
	var clients []*postponingClient
	for id, extension := range extensions {
		if s, ok := extension.(storage.Extension); ok {
			extensions[id] = wrappedStorage{s, func(c storage.Client) storage.Client {
				clients = append(clients, &postponingClient{Client: c})
				return clients[len(clients)-1]
			}}
		}
	}
	if err := e.Logs.Start(ctx, extensionHost(extensions)); err != nil {
		return err
	}
	for _, c := range clients {
		if err := c.resume(ctx); err != nil {
			return err
		}
	}
	return nil
}

type extensionHost map[component.ID]component.Component

func (h extensionHost) GetExtensions() map[component.ID]component.Component { return h }

// wrappedStorage passes each of its clients through wrap.
type wrappedStorage struct {
	storage.Extension
	wrap func(storage.Client) storage.Client
}

func (s wrappedStorage) GetClient(
	ctx context.Context, kind component.Kind, id component.ID, name string,
) (storage.Client, error) {
	c, err := s.Extension.GetClient(ctx, kind, id, name)
	if err != nil {
		return nil, err
	}
	return s.wrap(c), nil
}

// postponingClient holds back batches that only delete, until resume is called.
type postponingClient struct {
	storage.Client

	mu        sync.Mutex
	resumed   bool
	postponed []*storage.Operation
}

func (c *postponingClient) Batch(ctx context.Context, ops ...*storage.Operation) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.resumed || slices.ContainsFunc(ops, func(op *storage.Operation) bool { return op.Type != storage.Delete }) {
		return c.Client.Batch(ctx, ops...)
	}
	c.postponed = append(c.postponed, ops...)
	return nil
}

func (c *postponingClient) resume(ctx context.Context) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.resumed = true
	return c.Client.Batch(ctx, c.postponed...)
}
