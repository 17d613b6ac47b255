package main

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/open-telemetry/opentelemetry-collector-contrib/extension/storage/filestorage"
	"go.opentelemetry.io/collector/component"
	"go.opentelemetry.io/collector/confmap"
	"go.opentelemetry.io/collector/exporter"
	"go.opentelemetry.io/collector/extension"
	"go.opentelemetry.io/collector/extension/xextension/storage"
	"go.opentelemetry.io/collector/pdata/plog"
	metricnoop "go.opentelemetry.io/otel/metric/noop"
	tracenoop "go.opentelemetry.io/otel/trace/noop"
	"go.uber.org/zap"
)

// killedClient acts as if the process were killed just before it first stores a value.
type killedClient struct {
	storage.Client
	dead bool
}

func (c *killedClient) Batch(ctx context.Context, ops ...*storage.Operation) error {
	for _, op := range ops {
		c.dead = c.dead || op.Type == storage.Set
	}
	if c.dead {
		return errors.New("killed")
	}
	return c.Client.Batch(ctx, ops...)
}

func TestKilledWhileStarting(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	requests := make(chan struct{}, 1)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		requests <- struct{}{}
		w.WriteHeader(http.StatusServiceUnavailable)
	}))
	defer server.Close()
	awaitRequest := func() {
		t.Helper()
		select {
		case <-requests:
		case <-time.After(time.Minute):
			t.Fatal("the batch was not sent")
		}
	}

	ctx := t.Context()
	telemetry := component.TelemetrySettings{
		Logger: zap.NewNop(), MeterProvider: metricnoop.NewMeterProvider(),
		TracerProvider: tracenoop.NewTracerProvider(),
	}
	files := filestorage.NewFactory()
	filesID := component.NewID(files.Type())
	filesConfig := files.CreateDefaultConfig().(*filestorage.Config)
	filesConfig.Directory = t.TempDir()
	disk, err := files.Create(ctx, extension.Settings{ID: filesID, TelemetrySettings: telemetry}, filesConfig)
	must(err)

	factory := newStoreFactory()
	config := factory.CreateDefaultConfig()
	must(confmap.NewFromStringMap(map[string]any{
		"endpoint": server.URL, "sending_queue::storage": filesID.String(),
		"retry_on_failure": map[string]any{"initial_interval": "1h", "max_interval": "1h", "max_elapsed_time": 0},
	}).Unmarshal(config))
	start := func(disk component.Component) (exporter.Logs, error) {
		settings := exporter.Settings{ID: component.NewID(factory.Type()), TelemetrySettings: telemetry}
		e, err := factory.CreateLogs(ctx, settings, config)
		must(err)
		return e, e.Start(ctx, extensionHost{filesID: disk})
	}

	e, err := start(disk)
	must(err)
	logs := plog.NewLogs()
	logs.ResourceLogs().AppendEmpty().ScopeLogs().AppendEmpty().LogRecords().AppendEmpty()
	must(e.ConsumeLogs(ctx, logs))
	awaitRequest()
	must(e.Shutdown(ctx))

	kill := func(c storage.Client) storage.Client { return &killedClient{Client: c} }
	e, _ = start(wrappedStorage{disk.(storage.Extension), kill})
	must(e.Shutdown(ctx))

	e, err = start(disk)
	must(err)
	awaitRequest()
	must(e.Shutdown(ctx))
}
