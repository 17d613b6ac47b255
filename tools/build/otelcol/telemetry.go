package main

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.opentelemetry.io/collector/component"
	"go.opentelemetry.io/collector/service/telemetry"
	otelprom "go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

// telemetryConfig configures the collector's own log and metrics. The standard implementation serves metrics only in
// plaintext, and adds 200 packages to the build for the SDKs of AWS and Kubernetes.
type telemetryConfig struct {
	LogLevel    zapcore.Level `mapstructure:"log_level"`
	MetricsAddr string        `mapstructure:"metrics_addr"`
	// MetricsCert is a PEM file with a certificate and its key, read for each connection. "" means plaintext.
	MetricsCert string `mapstructure:"metrics_cert"`
}

func newTelemetryFactory() telemetry.Factory {
	return telemetry.NewFactory(func() component.Config { return &telemetryConfig{} },
		telemetry.WithCreateLogger(newLogger), telemetry.WithCreateMeterProvider(serveMetrics))
}

// newLogger returns a logger that writes JSON lines like those of rxvision.
func newLogger(
	_ context.Context, _ telemetry.LoggerSettings, cfg component.Config,
) (*zap.Logger, component.ShutdownFunc, error) {
	c := zap.NewProductionConfig()
	c.Level.SetLevel(cfg.(*telemetryConfig).LogLevel)
	c.DisableCaller = true
	c.DisableStacktrace = true
	c.EncoderConfig.TimeKey = "time"
	c.EncoderConfig.EncodeTime = zapcore.RFC3339NanoTimeEncoder
	log, err := c.Build()
	return log, nil, err
}

// metricsServer is a meter provider whose metrics Prometheus can scrape.
type metricsServer struct {
	*metric.MeterProvider
	server *http.Server
}

func serveMetrics(
	_ context.Context, set telemetry.MeterSettings, cfg component.Config,
) (telemetry.MeterProvider, error) {
	c := cfg.(*telemetryConfig)
	registry := prometheus.NewRegistry()
	reader, err := otelprom.New(otelprom.WithRegisterer(registry), otelprom.WithoutScopeInfo(),
		otelprom.WithoutTargetInfo())
	if err != nil {
		return nil, err
	}
	listener, err := net.Listen("tcp", c.MetricsAddr)
	if err != nil {
		return nil, fmt.Errorf("metrics_addr: %w", err)
	}
	if c.MetricsCert != "" {
		listener = tls.NewListener(listener, &tls.Config{
			GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
				cert, err := tls.LoadX509KeyPair(c.MetricsCert, c.MetricsCert)
				return &cert, err
			},
		})
	}
	server := &http.Server{Handler: promhttp.HandlerFor(registry, promhttp.HandlerOpts{}), ReadTimeout: time.Minute}
	go func() {
		if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
			set.Logger.Error("cannot serve metrics", zap.Error(err))
		}
	}()
	return metricsServer{metric.NewMeterProvider(metric.WithReader(reader)), server}, nil
}

func (m metricsServer) Shutdown(ctx context.Context) error {
	return errors.Join(m.server.Close(), m.MeterProvider.Shutdown(ctx))
}
