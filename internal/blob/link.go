package blob

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"log/slog"
	"net/http"
	"net/url"
	"sync"
	"time"
)

// LinkLifetime is how long after its signing a link's request may start.
const LinkLifetime = 2 * time.Minute

// A Link is a signed request for one object. Anyone who has it can send it, so it must not be logged.
type Link struct {
	URL    string
	Header map[string]string // the signature covers these
	Root   []byte            // the CA by which the signer trusts the bucket, in DER; nil without TLS
}

// A Doer sends HTTP requests.
type Doer interface {
	Do(*http.Request) (*http.Response, error)
}

// A LinkError is the status with which a bucket has refused a link. It omits the body, which may quote the signature.
type LinkError int

func (e LinkError) Error() string { return fmt.Sprintf("the bucket answered with status %d", int(e)) }

var errNotABucket = errors.New("the answer is not that of an S3 server")

// Checksum returns the CRC-32C of data, for Links.Create.
func Checksum(data []byte) uint32 { return crc32.Checksum(data, crc32.MakeTable(crc32.Castagnoli)) }

// Read fills p from the offset on, or up to the object's end. It returns the bytes read and the object's size.
func (l *Link) Read(ctx context.Context, client Doer, p []byte, offset int64) (n int, size int64, _ error) {
	end := offset + int64(len(p))
	res, err := l.send(ctx, client, http.MethodGet, func(req *http.Request) {
		req.Header.Set("Range", fmt.Sprintf("bytes=%d-%d", offset, end-1))
	})
	if err != nil {
		return 0, 0, err
	}
	defer res.Body.Close()

	// A proxy's error page must not pass for a damaged object.
	var first, last int64
	_, err = fmt.Sscanf(res.Header.Get("Content-Range"), "bytes %d-%d/%d", &first, &last, &size)
	asRequested := first == offset && size > offset && last == min(end, size)-1
	if err != nil || !asRequested {
		return 0, 0, errNotABucket
	}
	if n, err = io.ReadFull(res.Body, p[:last+1-first]); errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	return n, size, err
}

// Write creates the object, or returns ErrExists. It does not use data after it has returned.
func (l *Link) Write(ctx context.Context, client Doer, data []byte) error {
	body := &lentBody{rest: data}
	defer body.Close()
	res, err := l.send(ctx, client, http.MethodPut, func(req *http.Request) {
		req.Body = body
		req.ContentLength = int64(len(data))
	})
	if errors.Is(err, LinkError(http.StatusPreconditionFailed)) {
		return ErrExists
	}
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if res.Header.Get("ETag") == "" {
		return errNotABucket
	}
	return nil
}

// send returns a successful response, or an error without the URL.
func (l *Link) send(ctx context.Context, client Doer, method string, edit func(*http.Request)) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, method, l.URL, http.NoBody)
	if err != nil {
		return nil, errors.New("the link is not a URL")
	}
	for name, value := range l.Header {
		req.Header.Set(name, value)
	}
	edit(req)

	res, err := client.Do(req)
	if quoting, ok := errors.AsType[*url.Error](err); ok {
		err = quoting.Err
	}
	if err != nil {
		return nil, redact(err)
	}
	if res.StatusCode >= http.StatusMultipleChoices {
		res.Body.Close()
		return nil, LinkError(res.StatusCode)
	}
	return res, nil
}

// lentBody lets go of its data when it is closed. After an early response, net/http may go on reading a body.
type lentBody struct {
	mu   sync.Mutex
	rest []byte
}

func (b *lentBody) Read(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.rest) == 0 {
		return 0, io.EOF
	}
	n := copy(p, b.rest)
	b.rest = b.rest[n:]
	return n, nil
}

func (b *lentBody) Close() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.rest = nil
	return nil
}

// A Signer is a Backend that can sign links. It sends requests with its own TLS settings, and adds no credentials.
type Signer interface {
	Doer
	SignGet(ctx context.Context, key string) (*Link, error)
	// SignCreate signs the size, the checksum, and the condition that the key does not exist.
	SignCreate(ctx context.Context, key string, size int64, checksum uint32) (*Link, error)
}

// Links signs links for a Store and the results of its Sub, as far as a probe has shown that the bucket enforces them.
// Its methods return nil if the caller must move the data itself, as all methods of a nil *Links do.
type Links struct {
	store   *Store
	prefix  string // of the store's keys
	scratch *Objects
	signer  Signer
	log     *slog.Logger

	mu    sync.Mutex // held during a probe
	found support
	until time.Time // of the next probe
}

// Links returns nil unless the store can sign links. Probes briefly create an object in scratch, a result of Sub.
func (s *Store) Links(scratch *Objects, log *slog.Logger) *Links {
	signer, ok := scratch.backend.(Signer)
	u, err := parseURL(s.url)
	if !ok || err != nil {
		return nil
	}
	return &Links{store: s, prefix: cutPrefixParameter(u), scratch: scratch, signer: signer, log: log}
}

// Blob returns a link that reads a blob, and the blob's size. There is none for a missing blob.
func (l *Links) Blob(ctx context.Context, digest string) (*Link, int64) {
	d, err := ParseDigest(digest)
	if err != nil || !l.support(ctx).reads {
		return nil, 0
	}
	info, err := l.store.Stat(ctx, d)
	if err != nil {
		return nil, 0
	}
	return l.finish(l.signer.SignGet(ctx, l.prefix+key(d))), info.Size
}

// Get returns a link that reads an object, which may not exist.
func (l *Links) Get(ctx context.Context, o *Objects, key string) *Link {
	if checkKey(key) != nil || !l.support(ctx).reads {
		return nil
	}
	return l.finish(l.signer.SignGet(ctx, o.prefix+key))
}

// Create returns a link that creates an object with the given size and Checksum, and cannot replace one.
func (l *Links) Create(ctx context.Context, o *Objects, key string, size int64, checksum uint32) *Link {
	valid := checkKey(key) == nil && size > 0 // a length of zero would not be signed
	if !valid || !l.support(ctx).writes || o.BeforeWrite.run(ctx) != nil {
		return nil
	}
	return l.finish(l.signer.SignCreate(ctx, o.prefix+key, size, checksum))
}

// finish adds the CA to a link. It drops the error: signing fails only without credentials, which the caller's own
// request to the bucket then reports.
func (l *Links) finish(link *Link, err error) *Link {
	if err != nil {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	link.Root = l.found.root
	return link
}
