package uplink

import (
	"context"
	"errors"
	"io"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// Fetch streams an artifact from the servers' bucket if it can, and otherwise through a server.
func (c *Client) Fetch(ctx context.Context, d blob.Digest, offset int64) (io.ReadCloser, error) {
	f := &fetcher{ctx: ctx, client: c, digest: d.String(), offset: offset}
	if err := f.open(c.bucket.reads.over()); err != nil {
		return nil, err
	}
	return f, nil
}

// A fetcher reads an artifact. If a link fails, it continues at the same offset with a new link or through a server.
type fetcher struct {
	io.ReadCloser // the current source

	ctx           context.Context
	client        *Client
	digest        string
	start, offset int64 // where the source was opened, and where it is now
	linked        bool  // the source is the bucket
}

// open replaces the source. After an error, the previous one remains.
func (f *fetcher) open(direct bool) error {
	r, err := f.client.openArtifact(f.ctx, &pb.ArtifactRequest{Digest: f.digest, Offset: f.offset, Direct: direct})
	if err != nil {
		return err
	}
	if f.ReadCloser != nil {
		f.Close()
	}
	f.ReadCloser = r
	f.start = f.offset
	f.linked = direct && r.first.Link != nil
	if f.linked {
		r.Close()
		f.ReadCloser = f.client.bucket.open(f.ctx, r.first.Link, f.offset, r.first.Size)
	}
	return nil
}

func (f *fetcher) Read(p []byte) (int, error) {
	for {
		n, err := f.ReadCloser.Read(p)
		f.offset += int64(n)
		if err == nil || err == io.EOF || !f.linked { // a wrapped EOF is a closed connection
			return n, err
		}

		// Stores differ in how they refuse an expired link, so any refusal of a link that has worked earns a new one.
		renew := errors.As(err, new(blob.LinkError)) && f.offset > f.start
		if !renew {
			f.client.bucket.readFailed(f.ctx, err)
		}
		if err := f.open(renew); err != nil {
			return 0, err
		}
	}
}

// openArtifact asks the attached server or, if there is none, any server that responds.
func (c *Client) openArtifact(ctx context.Context, request *pb.ArtifactRequest) (*artifactReader, error) {
	c.mu.Lock()
	client := c.client
	session := c.session
	c.mu.Unlock()
	if client != nil {
		ctx, cancel := context.WithCancel(ctx)
		// The session notices a server that hangs long before the connection does.
		stop := context.AfterFunc(session, func() {
			if errors.Is(context.Cause(session), errSilent) {
				cancel()
			}
		})
		return download(ctx, client, request, func() { stop(); cancel() })
	}
	var errs []error
	for server, err := range c.pool.Each(ctx, fetchWait) {
		if err != nil {
			return nil, err
		}
		ctx, cancel := context.WithCancel(ctx)
		r, err := download(ctx, pb.NewFleetClient(server.Conn), request, cancel)
		if err == nil {
			return r, nil
		}
		errs = append(errs, err)
	}
	return nil, errors.Join(errs...)
}

// download waits for the first chunk of an artifact. It calls cancel if that fails, or when the reader is closed.
func download(ctx context.Context, from pb.FleetClient, q *pb.ArtifactRequest, cancel func()) (*artifactReader, error) {
	stream, err := from.Artifact(ctx, q)
	if err == nil {
		var first *pb.ArtifactChunk
		if first, err = stream.Recv(); err == nil {
			return &artifactReader{stream: stream, first: first, rest: first.Data, cancel: cancel}, nil
		}
	}
	cancel()
	return nil, err
}

// artifactReader reads the chunks of an artifact stream.
type artifactReader struct {
	stream pb.Fleet_ArtifactClient
	first  *pb.ArtifactChunk
	rest   []byte
	cancel context.CancelFunc
}

func (r *artifactReader) Read(p []byte) (int, error) {
	for len(r.rest) == 0 {
		chunk, err := r.stream.Recv()
		if err != nil {
			return 0, err
		}
		r.rest = chunk.Data
	}
	n := copy(p, r.rest)
	r.rest = r.rest[n:]
	return n, nil
}

func (r *artifactReader) Close() error { r.cancel(); return nil }
