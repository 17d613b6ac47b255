package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"

	"go.opentelemetry.io/collector/component"
	"go.opentelemetry.io/collector/config/configcompression"
	"go.opentelemetry.io/collector/config/confighttp"
	"go.opentelemetry.io/collector/config/configoptional"
	"go.opentelemetry.io/collector/config/configretry"
	"go.opentelemetry.io/collector/consumer/consumererror"
	"go.opentelemetry.io/collector/exporter"
	"go.opentelemetry.io/collector/exporter/exporterhelper"
	"go.opentelemetry.io/collector/pdata/pcommon"
	"go.opentelemetry.io/collector/pdata/plog"
	"go.opentelemetry.io/collector/pdata/plog/plogotlp"
)

// maxResponseBytes limits how much of the store's response is read for an error message.
const maxResponseBytes = 1024

// storeConfig configures the exporter log_store, which posts records in OTLP or in Loki's push format.
//
// It replaces two standard exporters. The Loki exporter was removed after v0.129.0. The OTLP exporter discards a batch
// on status 401 or 500, so a changed password or a failing store would lose logs.
type storeConfig struct {
	Client confighttp.ClientConfig                                  `mapstructure:",squash"`
	Queue  configoptional.Optional[exporterhelper.QueueBatchConfig] `mapstructure:"sending_queue"`
	Retry  configretry.BackOffConfig                                `mapstructure:"retry_on_failure"`

	Protocol     string `mapstructure:"protocol"` // a key of protocols
	Username     string `mapstructure:"username"`
	PasswordFile string `mapstructure:"password_file"` // read for each request; "" disables authentication
}

// protocols holds the encoder and the request headers of each protocol.
var protocols = map[string]struct {
	encode func(plog.Logs) ([]byte, error)
	header http.Header
}{
	"otlp": {
		func(logs plog.Logs) ([]byte, error) { return plogotlp.NewExportRequestFromLogs(logs).MarshalProto() },
		http.Header{"Content-Type": {"application/x-protobuf"}},
	},
	// VictoriaLogs would otherwise turn a message in JSON into fields, with which a task could name another namespace.
	"loki": {encodeLoki, http.Header{"Content-Type": {"application/json"}, "Vl-Loki-Disable-Message-Parsing": {"1"}}},
}

// Validate is called by the collector at startup.
func (c *storeConfig) Validate() error {
	var errs []error
	if _, ok := protocols[c.Protocol]; !ok {
		errs = append(errs, fmt.Errorf(`unknown protocol %q: use "otlp" or "loki"`, c.Protocol))
	}
	if u, err := url.Parse(c.Client.Endpoint); err != nil || u.Host == "" || u.User != nil {
		errs = append(errs, errors.New("endpoint must be the store's full URL, without a password: use password_file"))
	}
	return errors.Join(errs...)
}

func newStoreFactory() exporter.Factory {
	defaults := func() component.Config {
		client := confighttp.NewDefaultClientConfig()
		client.Compression = configcompression.TypeGzip
		return &storeConfig{
			Client: client, Protocol: "otlp",
			Queue: configoptional.Some(exporterhelper.NewDefaultQueueConfig()),
			Retry: configretry.NewDefaultBackOffConfig(),
		}
	}
	create := func(ctx context.Context, set exporter.Settings, cfg component.Config) (exporter.Logs, error) {
		s := &store{storeConfig: cfg.(*storeConfig)}
		start := func(ctx context.Context, host component.Host) (err error) {
			s.client, err = s.Client.ToClient(ctx, host.GetExtensions(), set.TelemetrySettings)
			return err
		}
		e, err := exporterhelper.NewLogs(ctx, set, cfg, s.push,
			exporterhelper.WithStart(start), exporterhelper.WithQueue(s.Queue), exporterhelper.WithRetry(s.Retry),
			exporterhelper.WithTimeout(exporterhelper.TimeoutConfig{})) // the client has its own
		return safeStart{e}, err
	}
	return exporter.NewFactory(component.MustNewType("log_store"), defaults,
		exporter.WithLogs(create, component.StabilityLevelStable))
}

type store struct {
	*storeConfig
	client *http.Client
}

// push sends one batch. Its error is permanent only if the store objects to the batch itself.
func (s *store) push(ctx context.Context, logs plog.Logs) error {
	protocol := protocols[s.Protocol]
	body, err := protocol.encode(logs)
	if err != nil {
		return consumererror.NewPermanent(err)
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, s.Client.Endpoint, bytes.NewReader(body))
	if err != nil {
		return err
	}
	req.Header = protocol.header.Clone()
	if s.PasswordFile != "" {
		password, err := os.ReadFile(s.PasswordFile)
		if err != nil {
			return err
		}
		req.SetBasicAuth(s.Username, strings.TrimSpace(string(password)))
	}
	resp, err := s.client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	text, _ := io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes)) // only for the message
	if resp.Request.Method != http.MethodPost {
		return errors.New("the store redirected the request, which discards its body: check the endpoint")
	}
	if resp.StatusCode/100 == 2 {
		return nil
	}
	err = fmt.Errorf("the store responded with %s: %s", resp.Status, bytes.TrimSpace(text))
	switch resp.StatusCode {
	case http.StatusBadRequest, http.StatusRequestEntityTooLarge, http.StatusUnprocessableEntity:
		return consumererror.NewPermanent(err)
	}
	return err
}

// encodeLoki returns a push request in JSON. As in Loki's own handling of OTLP, a record's attributes become structured
// metadata. The resource's attributes become the stream's labels.
func encodeLoki(logs plog.Logs) ([]byte, error) {
	type stream struct {
		Labels map[string]string `json:"stream"`
		Values [][3]any          `json:"values"`
	}
	var streams []stream
	for _, resource := range logs.ResourceLogs().All() {
		s := stream{Labels: stringMap(resource.Resource().Attributes())}
		for _, scope := range resource.ScopeLogs().All() {
			for _, r := range scope.LogRecords().All() {
				time := strconv.FormatUint(uint64(r.Timestamp()), 10)
				s.Values = append(s.Values, [3]any{time, r.Body().AsString(), stringMap(r.Attributes())})
			}
		}
		streams = append(streams, s)
	}
	return json.Marshal(map[string]any{"streams": streams})
}

func stringMap(attributes pcommon.Map) map[string]string {
	m := make(map[string]string, attributes.Len())
	for k, v := range attributes.All() {
		m[k] = v.AsString()
	}
	return m
}
