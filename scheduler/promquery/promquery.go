// Package promquery evaluates the PromQL queries of canary analysis and of the console's charts.
package promquery

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/direct"
)

const (
	timeout        = 5 * time.Second // per query
	maxResponse    = 1 << 20         // bytes per response
	maxConnections = 8               // of a client from Through
)

// Client runs canary analysis queries against a Prometheus-compatible HTTP API.
type Client struct {
	http  http.Client
	query string // URL of the instant query endpoint
}

var transport = direct.Transport()

// New returns a client for the given URL, which may include a path and basic authentication credentials.
func New(address string) (*Client, error) {
	u, err := url.Parse(address)
	isHTTP := err == nil && u.Host != "" && (u.Scheme == "http" || u.Scheme == "https")
	if !isHTTP || u.RawQuery != "" || u.Fragment != "" {
		return nil, errors.New("want a URL such as http://prometheus:9090")
	}
	return &Client{http.Client{Transport: transport, Timeout: timeout}, u.JoinPath("api/v1/query").String()}, nil
}

// Through returns a client that gets a connection from dial for each query.
func Through(dial func(context.Context) (net.Conn, error)) *Client {
	transport := &http.Transport{
		DialContext:       func(ctx context.Context, _, _ string) (net.Conn, error) { return dial(ctx) },
		DisableKeepAlives: true, MaxConnsPerHost: maxConnections,
	}
	return &Client{http.Client{Transport: transport, Timeout: timeout}, "http://localhost/api/v1/query"}
}

// Query implements scheduler.Prometheus.
func (p *Client) Query(ctx context.Context, promql string) ([]float64, error) {
	data, err := p.post(ctx, p.query, url.Values{"query": {promql}})
	if err != nil {
		return nil, err
	}
	return parseValues(data.ResultType, data.Result)
}

// Range evaluates a query that returns at most one series, at n times that are step apart. Start and step must be whole
// seconds. A value is NaN if the series has none at that time.
func (p *Client) Range(
	ctx context.Context, promql string, start time.Time, step time.Duration, n int,
) ([]float64, error) {
	data, err := p.post(ctx, p.query+"_range", url.Values{
		"query": {promql}, "step": {fmt.Sprint(int64(step.Seconds()))}, "start": {fmt.Sprint(start.Unix())},
		"end": {fmt.Sprint(start.Add(time.Duration(n-1) * step).Unix())},
	})
	if err != nil {
		return nil, err
	}
	var series []struct{ Values []point }
	if err := json.Unmarshal(data.Result, &series); err != nil {
		return nil, fmt.Errorf("invalid Prometheus response: %w", err)
	}
	values := slices.Repeat([]float64{math.NaN()}, n)
	for _, s := range series {
		for _, p := range s.Values {
			at, _ := p[0].(float64)
			v, err := strconv.ParseFloat(fmt.Sprint(p[1]), 64)
			if i := int((at - float64(start.Unix())) / step.Seconds()); err == nil && i >= 0 && i < n {
				values[i] = v
			}
		}
	}
	return values, nil
}

// result is the data of a successful response.
type result struct {
	ResultType string
	Result     json.RawMessage
}

func (p *Client) post(ctx context.Context, endpoint string, form url.Values) (*result, error) {
	form.Set("timeout", timeout.String())
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, endpoint, strings.NewReader(form.Encode()))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	res, err := p.http.Do(req)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()
	body, err := io.ReadAll(io.LimitReader(res.Body, maxResponse+1))
	switch {
	case err != nil:
		return nil, fmt.Errorf("read the Prometheus response: %w", err)
	case len(body) > maxResponse:
		return nil, cluster.Errorf(cluster.CodeInvalid, "the response exceeds %d bytes: select fewer series",
			maxResponse)
	}
	var response struct {
		Status, ErrorType, Error string
		Data                     result
	}
	if err := json.Unmarshal(body, &response); err != nil {
		return nil, fmt.Errorf("invalid Prometheus response (HTTP status %s): %w", res.Status, err)
	}
	switch {
	case response.ErrorType == "execution": // the text may quote the labels of other tenants' series
		return nil, cluster.Errorf(cluster.CodeInvalid,
			"Prometheus cannot evaluate it: check that its operands match one to one, and select fewer series")
	case response.ErrorType == "bad_data":
		return nil, cluster.Errorf(cluster.CodeInvalid, "%s", response.Error)
	case response.Status != "success":
		return nil, fmt.Errorf("prometheus returned %s: %s", response.ErrorType, response.Error)
	}
	return &response.Data, nil
}

// point is a timestamp and a value. The value is encoded as a JSON string.
type point [2]any

// parseValues parses the result of an instant query.
func parseValues(kind string, result []byte) (values []float64, err error) {
	var points []point
	switch kind {
	case "scalar":
		points = make([]point, 1)
		err = json.Unmarshal(result, &points[0])
	case "vector":
		var series []struct{ Value point }
		err = json.Unmarshal(result, &series)
		for _, s := range series {
			points = append(points, s.Value)
		}
	default:
		return nil, cluster.Errorf(cluster.CodeInvalid, "the query returned a %s; want a scalar or an instant vector", kind)
	}
	for _, p := range points {
		text, is := p[1].(string)
		if !is && err == nil {
			return nil, cluster.Errorf(cluster.CodeInvalid, "the query returned histograms; want one number per series")
		}
		v, bad := strconv.ParseFloat(text, 64)
		values = append(values, v)
		err = errors.Join(err, bad)
	}
	return values, err
}
