// Package spot watches for notices that a machine is about to be reclaimed. Notices come from the metadata service of
// AWS, Google Cloud or Azure, or from a file for on-premises machines. The same service describes the instance.
//
// The package sends no requests unless a provider is configured or the firmware names one. Requests go to a link-local
// address and never use a proxy. Failed requests are retried with backoff and do not count as a notice.
package spot

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/origin"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Notice announces that the machine will be reclaimed.
type Notice struct {
	Reason string    // one sentence for an operator
	At     time.Time // time of the interruption; zero if it is only a risk so far
}

// Provider is a source of notices.
type Provider interface {
	// Spot reports whether the provider can reclaim this machine.
	Spot(ctx context.Context) (bool, error)
	// Watch passes the initial state and each later change to the report callback. A nil argument means that there is
	// no notice. Watch returns only when ctx is done.
	Watch(ctx context.Context, report func(*Notice))
}

// Provider names.
const (
	AWS   = "aws"
	GCP   = "gcp"
	Azure = "azure"
	File  = "file"
)

// Options selects and configures a provider.
type Options struct {
	Provider string        // AWS, GCP, Azure or File
	Endpoint string        // base URL of the metadata service; empty for the default
	Path     string        // notice file, for the File provider
	Every    time.Duration // polling interval; 0 means DefaultEvery
	Warn     func(error)   // called when a poll fails; may be nil
}

// linkLocal is the address of the metadata service in all three clouds.
const linkLocal = "http://169.254.169.254"

const (
	// DefaultEvery is the polling interval that AWS recommends. It leaves at least 25 s of the 30 s notice on Azure and
	// Google Cloud.
	DefaultEvery = 5 * time.Second
	// maxBackoff limits the delay between retries.
	maxBackoff = time.Minute
	// requestTimeout limits the duration of one request.
	requestTimeout = 5 * time.Second
	// maxResponse limits the bytes read from a response or notice file.
	maxResponse = 64 << 10
)

// Open returns the provider selected by o.
func Open(o Options) (Provider, error) {
	if o.Every <= 0 {
		o.Every = DefaultEvery
	}
	if o.Warn == nil {
		o.Warn = func(error) {}
	}
	if o.Provider == File {
		if o.Path == "" {
			return nil, errors.New("spot provider file: no path given")
		}
		return &file{o}, nil
	}
	if o.Provider != AWS && o.Provider != GCP && o.Provider != Azure {
		return nil, fmt.Errorf("unknown spot provider %q: use %s, %s, %s or %s", o.Provider, AWS, GCP, Azure, File)
	}
	base := linkLocal
	if o.Endpoint != "" {
		base = strings.TrimSuffix(o.Endpoint, "/")
	}
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.Proxy = nil
	transport.DisableKeepAlives = true
	m := metadata{o, base, &http.Client{Transport: transport, CheckRedirect: origin.Stay}}
	switch o.Provider {
	case AWS:
		return &aws{metadata: m}, nil
	case GCP:
		return &gcp{m}, nil
	}
	return &azure{m}, nil
}

// metadata is a client for a metadata service.
type metadata struct {
	Options
	base   string
	client *http.Client
}

// statusError is an HTTP status other than 200.
type statusError int

func (e statusError) Error() string { return fmt.Sprintf("unexpected status %d", int(e)) }

// request sends one request. The headers are alternating names and values.
func (m *metadata) request(
	ctx context.Context, method, path, body string, timeout time.Duration, headers ...string,
) (text string, header http.Header, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	r, err := http.NewRequestWithContext(ctx, method, m.base+path, strings.NewReader(body))
	if err != nil {
		return "", nil, err
	}
	for i := 0; i+1 < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	resp, err := m.client.Do(r)
	if err != nil {
		return "", nil, err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return "", nil, fmt.Errorf("%s%s: %w", m.base, path, statusError(resp.StatusCode))
	}
	b, err := io.ReadAll(io.LimitReader(resp.Body, maxResponse))
	return string(b), resp.Header, err
}

// isNotFound reports whether err is a 404 response.
func isNotFound(err error) bool {
	var s statusError
	return errors.As(err, &s) && s == http.StatusNotFound
}

// watch calls poll() periodically and reports changes. It backs off exponentially after errors.
func (o *Options) watch(ctx context.Context, report func(*Notice), poll func(context.Context) (*Notice, error)) {
	var last *Notice
	first := true
	longest := max(maxBackoff, o.Every)
	pauses := sleep.Backoff(min(2*o.Every, longest), longest)
	for {
		delay := o.Every
		n, err := poll(ctx)
		switch {
		case ctx.Err() != nil:
			return
		case err != nil:
			o.Warn(fmt.Errorf("poll %s for interruption notices: %w", o.Provider, err))
			delay = pauses.Next()
		default:
			pauses.Reset()
			changed := (n == nil) != (last == nil)
			if n != nil && last != nil {
				changed = n.Reason != last.Reason || !n.At.Equal(last.At)
			}
			if first || changed {
				report(n)
			}
			first = false
			last = n
		}
		if !sleep.For(ctx, delay) {
			return
		}
	}
}
