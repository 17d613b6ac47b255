package blob

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"time"
)

const (
	probeTimeout = 10 * time.Second
	// A probe is repeated when a link is needed this long after it has passed, or failed.
	probeInterval = time.Hour
	probeRetry    = time.Minute
)

// support is the result of a probe.
type support struct {
	reads, writes bool
	root          []byte // see Link.Root
}

// support returns the result of a recent probe.
func (l *Links) support(ctx context.Context) support {
	if l == nil {
		return support{}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if time.Now().Before(l.until) {
		return l.found
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), probeTimeout) // others wait for the result
	defer cancel()
	p := probe{signer: l.signer, scratch: l.scratch, key: "probe-" + rand.Text()}
	err := p.run(ctx)

	changed := l.until.IsZero() || p.reads != l.found.reads || p.writes != l.found.writes
	switch {
	case changed && p.writes:
		l.log.Info("nodes may read from the bucket and write checkpoints to it directly")
	case changed && p.reads:
		l.log.Warn("nodes may read from the bucket directly, but the servers relay their checkpoints", "reason", err)
	case changed:
		l.log.Warn("the servers relay all data between the bucket and the nodes", "reason", err)
	}
	l.found = p.support
	l.until = time.Now().Add(probeInterval)
	if err != nil {
		l.until = time.Now().Add(probeRetry)
	}
	return l.found
}

// A probe uses and abuses links to one object.
type probe struct {
	support
	signer  Signer
	scratch *Objects
	key     string
}

// Do implements Doer, and notes the bucket's CA.
func (p *probe) Do(req *http.Request) (*http.Response, error) {
	res, err := p.signer.Do(req)
	if err == nil && res.TLS != nil && len(res.TLS.VerifiedChains) > 0 {
		chain := res.TLS.VerifiedChains[0]
		p.root = chain[len(chain)-1].Raw
	}
	return res, err
}

// run sets p.support, and returns the reason for what is not supported.
func (p *probe) run(ctx context.Context) error {
	data := []byte("a test of signed requests")
	if err := p.scratch.Put(ctx, p.key, data); err != nil {
		return err
	}
	defer func() { _ = p.scratch.Delete(ctx, p.key) }() // otherwise the owner of the directory does

	if err := p.read(ctx, data); err != nil {
		return fmt.Errorf("read a range: %w", redact(err))
	}
	p.reads = true

	if err := p.scratch.Delete(ctx, p.key); err != nil {
		return err
	}
	err := p.write(ctx, data)
	p.writes = err == nil
	return redact(err)
}

func (p *probe) read(ctx context.Context, data []byte) error {
	link, err := p.signer.SignGet(ctx, p.scratch.prefix+p.key)
	if err != nil {
		return err
	}
	got := make([]byte, len(data))
	n, _, err := link.Read(ctx, p, got, 1)
	if err == nil && !bytes.Equal(got[:n], data[1:]) {
		return errNotABucket
	}
	return err
}

func (p *probe) write(ctx context.Context, data []byte) error {
	key := p.scratch.prefix + p.key
	link, err := p.signer.SignCreate(ctx, key, int64(len(data)), Checksum(data))
	if err != nil {
		return err
	}
	short, err := p.signer.SignCreate(ctx, key, 1, Checksum(data))
	if err != nil {
		return err
	}
	without := func(header string) *Link {
		stripped := &Link{URL: link.URL, Header: maps.Clone(link.Header)}
		delete(stripped.Header, header)
		return stripped
	}

	// The valid write also shows that the refused writes before it have stored nothing.
	for _, step := range []struct {
		name  string
		link  *Link
		data  []byte
		valid bool
	}{
		{"a write of the wrong length", short, data, false},
		{"a write with the wrong checksum", link, bytes.ToUpper(data), false},
		{"a write without its checksum", without("X-Amz-Checksum-Crc32c"), bytes.ToUpper(data), false},
		{"a valid write", link, data, true},
		{"a second write", link, data, false},
		{"a second write without its condition", without("If-None-Match"), data, false},
	} {
		err := step.link.Write(ctx, p, step.data)
		refused := errors.Is(err, ErrExists) || errors.Is(err, LinkError(http.StatusBadRequest)) ||
			errors.Is(err, LinkError(http.StatusForbidden))
		if err == nil && !step.valid {
			return fmt.Errorf("the bucket accepts %s", step.name)
		}
		if err != nil && (step.valid || !refused) {
			return fmt.Errorf("%s: %w", step.name, err)
		}
	}
	return nil
}
