package record

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	cloud "gocloud.dev/blob"

	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

// Limits on the reports of the skew job.
const (
	skewPrefix     = "skew/" // in the bucket of recorded requests
	maxSkewReports = 100
	maxSkewBytes   = 1 << 20 // per report
)

// skewReport is the result of jobs/platform/feast/skew.py for one project. The job ends before Prometheus could scrape
// it, so it leaves the report beside the recorded requests, and the gateways publish it.
type skewReport struct {
	Project  string    `json:"project"`
	Time     time.Time `json:"time"`
	Features map[string]struct {
		Compared  int64 `json:"compared"`
		Different int64 `json:"different"`
	} `json:"features"`
}

// watchSkew reloads the skew reports until ctx is done. It keeps the last ones if the bucket fails.
func (r *Recorder) watchSkew(ctx context.Context) {
	for failing := false; ; {
		reports, err := readSkew(ctx, r.bucket)
		if err == nil {
			r.skew.Store(&reports)
		} else if !failing && ctx.Err() == nil {
			r.log.Warn("cannot read the reports on feature skew from the bucket of recorded requests", "error", err)
		}
		failing = err != nil
		select {
		case <-time.After(recordInterval):
		case <-ctx.Done():
			return
		}
	}
}

// readSkew returns the reports in a bucket, by project.
func readSkew(ctx context.Context, bucket *cloud.Bucket) (map[string]skewReport, error) {
	ctx, cancel := context.WithTimeout(ctx, recordTimeout)
	defer cancel()
	objects, _, err := bucket.ListPage(ctx, cloud.FirstPageToken, maxSkewReports, &cloud.ListOptions{Prefix: skewPrefix})
	if err != nil {
		return nil, err
	}
	reports := map[string]skewReport{}
	for _, object := range objects {
		var report skewReport
		body, err := bucket.NewReader(ctx, object.Key, nil)
		if err == nil {
			err = errors.Join(json.NewDecoder(io.LimitReader(body, maxSkewBytes)).Decode(&report), body.Close())
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", object.Key, err)
		}
		reports[report.Project] = report
	}
	return reports, nil
}

// Describe implements prometheus.Collector.
func (r *Recorder) Describe(out chan<- *prometheus.Desc) {
	out <- metric.GatewaySkewTime.Desc()
	out <- metric.GatewaySkewValues.Desc()
}

// Collect sends the metrics of the newest skew reports.
func (r *Recorder) Collect(ch chan<- prometheus.Metric) {
	reports := r.skew.Load()
	if reports == nil {
		return
	}
	for project, report := range *reports {
		ch <- metric.GatewaySkewTime.Sample(float64(report.Time.Unix()), project)
		for feature, counts := range report.Features {
			ch <- metric.GatewaySkewValues.Sample(float64(counts.Compared-counts.Different), project, feature, "same")
			ch <- metric.GatewaySkewValues.Sample(float64(counts.Different), project, feature, "different")
		}
	}
}
