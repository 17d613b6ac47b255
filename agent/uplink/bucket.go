package uplink

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/bufpool"
	"github.com/rxvision/rxvision/internal/direct"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Limits for requests to the servers' bucket.
const (
	bucketConnect = 3 * time.Second
	bucketAnswer  = 15 * time.Second
	bucketTimeout = time.Minute // for one range or pack
	bucketBackoff = 200 * time.Millisecond
	failurePause  = 5 * time.Minute // how long the servers relay after a failure
	declinePause  = time.Minute     // how long no pack is offered after a server has declined one
)

// A pause is a time during which the servers relay.
type pause struct{ until atomic.Pointer[time.Time] }

func (p *pause) over() bool { return passed(p.until.Load()) }

// start begins or extends the pause, and reports whether it was over.
func (p *pause) start(d time.Duration) bool { return passed(p.until.Swap(new(time.Now().Add(d)))) }

func passed(t *time.Time) bool { return t == nil || time.Now().After(*t) }

// bucket follows the links to the servers' bucket. Neither the links nor the errors leave this package: after a
// failure, the servers relay.
type bucket struct {
	log           *slog.Logger
	servers       func() []string
	reads, writes pause
	ahead         *semaphore.Weighted // see maxRangesAhead

	mu     sync.Mutex
	client *http.Client // nil before the first link
	root   []byte       // the CA that the client trusts besides the host's
}

// clientFor returns a client that trusts the same CA as the server that has signed a link.
func (b *bucket) clientFor(link *pb.BucketLink) *http.Client {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.client != nil && bytes.Equal(b.root, link.Root) {
		return b.client
	}

	dialer := &net.Dialer{Timeout: bucketConnect}
	transport := &http.Transport{ // HTTP/1.1, so that each range has a connection
		Proxy: direct.Prefer, DialContext: dialer.DialContext, TLSHandshakeTimeout: bucketConnect,
		ResponseHeaderTimeout: bucketAnswer, MaxIdleConnsPerHost: maxRangesAhead, IdleConnTimeout: bucketAnswer,
	}
	if root, err := x509.ParseCertificate(link.Root); err == nil {
		roots, err := x509.SystemCertPool()
		if err != nil {
			roots = x509.NewCertPool()
		}
		roots.AddCert(root)
		transport.TLSClientConfig = &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12}
	} else {
		dialer.Control = b.checkPlainAddress
	}
	b.root = link.Root
	b.client = &http.Client{
		Transport: transport, Timeout: bucketTimeout,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	return b.client
}

// checkPlainAddress refuses a bucket without TLS on the loopback address of another host. Here, a task could be
// listening on that port.
func (b *bucket) checkPlainAddress(_, address string, _ syscall.RawConn) error {
	remote := func(server string) bool { return !isLoopback(server) }
	if isLoopback(address) && slices.ContainsFunc(b.servers(), remote) {
		return errors.New("the endpoint in --blobs is local to the servers")
	}
	return nil
}

func isLoopback(address string) bool {
	host, _, _ := net.SplitHostPort(address)
	ip := net.ParseIP(host)
	return host == "localhost" || ip.IsLoopback() || ip.IsUnspecified()
}

func (b *bucket) close() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.client != nil {
		b.client.CloseIdleConnections()
	}
}

// follow runs a request. It repeats it once after a broken connection or an error of the service, which are routine.
func (b *bucket) follow(ctx context.Context, wire *pb.BucketLink, request func(*blob.Link, blob.Doer) error) error {
	link := &blob.Link{URL: wire.Url, Header: wire.Header}
	client := b.clientFor(wire)
	err := request(link, client)

	status, answered := errors.AsType[blob.LinkError](err)
	network, isNetwork := errors.AsType[net.Error](err)
	final := err == nil || (answered && status < http.StatusInternalServerError) || (isNetwork && network.Timeout())
	if final || !sleep.For(ctx, bucketBackoff) {
		return err
	}
	return request(link, client)
}

// read returns up to rangeBytes of an object in a buffer from bufpool, and the object's size.
func (b *bucket) read(ctx context.Context, link *pb.BucketLink, offset int64) (data []byte, size int64, err error) {
	data = bufpool.Get()[:rangeBytes]
	var n int
	err = b.follow(ctx, link, func(l *blob.Link, client blob.Doer) (err error) {
		n, size, err = l.Read(ctx, client, data, offset)
		return err
	})
	return data[:n], size, err
}

// readFailed pauses the reads, unless only one object is at fault. The servers may find that in the backup.
func (b *bucket) readFailed(ctx context.Context, err error) {
	status, _ := errors.AsType[blob.LinkError](err)
	ofObject := status == http.StatusNotFound || status == http.StatusRequestedRangeNotSatisfiable
	if ctx.Err() == nil && !ofObject && b.reads.start(failurePause) {
		b.log.Warn("cannot read from the bucket directly; the servers relay", "for", failurePause, "error", err)
	}
}

// write reports whether it has stored a pack. Names are random, so one that exists is from a repeated request.
func (b *bucket) write(ctx context.Context, link *pb.BucketLink, data []byte) bool {
	err := b.follow(ctx, link, func(l *blob.Link, client blob.Doer) error {
		if err := l.Write(ctx, client, data); !errors.Is(err, blob.ErrExists) {
			return err
		}
		return nil
	})
	if err != nil && ctx.Err() == nil && b.writes.start(failurePause) {
		b.log.Warn("cannot write to the bucket directly; the servers relay", "for", failurePause, "error", err)
	}
	return err == nil
}
