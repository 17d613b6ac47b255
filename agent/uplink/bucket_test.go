package uplink

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// signingServer has one object. Without a bucket, it acts like a server that knows no links.
type signingServer struct {
	pb.FleetClient
	bucket         *httptest.Server
	data           []byte
	links, relayed int
	log            bytes.Buffer // of the client
}

func (s *signingServer) link() *pb.BucketLink {
	s.links++
	link := &pb.BucketLink{Url: fmt.Sprintf("%s/object?signature=%d", s.bucket.URL, s.links)}
	if s.bucket.TLS != nil {
		link.Root = s.bucket.Certificate().Raw
	}
	return link
}

type oneChunk struct {
	pb.Fleet_ArtifactClient
	chunk *pb.ArtifactChunk
}

func (o *oneChunk) Recv() (*pb.ArtifactChunk, error) {
	chunk := o.chunk
	o.chunk = nil
	if chunk == nil {
		return nil, io.EOF
	}
	return chunk, nil
}

func (s *signingServer) Artifact(
	_ context.Context, req *pb.ArtifactRequest, _ ...grpc.CallOption,
) (pb.Fleet_ArtifactClient, error) {
	if req.Direct && s.bucket != nil {
		return &oneChunk{chunk: &pb.ArtifactChunk{Size: int64(len(s.data)), Link: s.link()}}, nil
	}
	s.relayed += len(s.data[req.Offset:])
	return &oneChunk{chunk: &pb.ArtifactChunk{Data: s.data[req.Offset:]}}, nil
}

func (s *signingServer) Checkpoint(
	_ context.Context, req *pb.CheckpointRequest, _ ...grpc.CallOption,
) (*pb.CheckpointReply, error) {
	reply := new(pb.CheckpointReply)
	switch {
	case s.bucket != nil && (req.Direct || req.Offer != nil):
		reply.Link = s.link()
	case req.Get != "":
		reply.Data = s.data
	}
	s.relayed += len(req.Data) + len(reply.Data)
	return reply, nil
}

// attach returns a client of a server whose bucket has a private CA. The function fault returns the status with which
// a request fails, -1 to close its connection, or 0. If it is nil, there is no bucket.
func attach(t *testing.T, data []byte, fault func(*http.Request) int) (*Client, *signingServer) {
	s := &signingServer{data: data}
	if fault != nil {
		s.bucket = httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			switch status := fault(r); status {
			case -1:
				panic(http.ErrAbortHandler)
			case 0:
				w.Header().Set("ETag", `"1"`)
				http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(data))
			default:
				http.Error(w, r.URL.String(), status)
			}
		}))
		t.Cleanup(s.bucket.Close)
	}

	c := New(Config{
		Servers: func() []string { return []string{"192.0.2.1:1"} }, Log: slog.New(slog.NewTextHandler(&s.log, nil)),
	})
	c.client = s
	c.session = t.Context()
	t.Cleanup(func() {
		c.Close()
		if strings.Contains(s.log.String(), "signature") {
			t.Errorf("the log has a link: %s", &s.log)
		}
		if !c.bucket.ahead.TryAcquire(maxRangesAhead) {
			t.Error("ranges are still reserved")
		}
	})
	return c, s
}

func always(status int) func(*http.Request) int { return func(*http.Request) int { return status } }

func TestFetchFromBucket(t *testing.T) {
	const offset, tail = 7, 1000
	data := make([]byte, offset+rangeBytes+tail)
	_, _ = rand.Read(data)
	midway := func(status int) func(*http.Request) int {
		return func(r *http.Request) int {
			if r.URL.RawQuery == "signature=1" && !strings.HasPrefix(r.Header.Get("Range"), "bytes=7-") {
				return status
			}
			return 0
		}
	}

	for _, tc := range []struct {
		name    string
		fault   func(*http.Request) int
		relayed int
		paused  bool
	}{
		{"healthy", always(0), 0, false},
		{"the link expires", midway(http.StatusForbidden), 0, false},
		{"the bucket goes away", midway(-1), tail, true},
		{"denied", always(http.StatusForbidden), rangeBytes + tail, true},
		{"an old server", nil, rangeBytes + tail, false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			c, s := attach(t, data, tc.fault)
			r, err := c.Fetch(t.Context(), blob.Digest{}, offset)
			rxtest.Must(t, err)
			defer r.Close()

			if got, err := io.ReadAll(r); err != nil || !bytes.Equal(got, data[offset:]) {
				t.Errorf("got %d wrong bytes, error %v", len(got), err)
			}
			if s.relayed != tc.relayed {
				t.Errorf("the server relayed %d bytes, want %d", s.relayed, tc.relayed)
			}
			if got := strings.Contains(s.log.String(), "the servers relay"); got != tc.paused {
				t.Errorf("paused: got %t, want %t", got, tc.paused)
			}
		})
	}
}

func TestPacksInBucket(t *testing.T) {
	pack := []byte("x")
	for _, tc := range []struct {
		name           string
		fault          func(*http.Request) int
		put            bool
		links, relayed int // of two requests
	}{
		{"get", always(0), false, 2, 0},
		{"get what only the backup has", always(http.StatusNotFound), false, 2, 2},
		{"get a proxy's page", always(http.StatusOK), false, 1, 2},
		{"get from an old server", nil, false, 0, 2},
		{"put", always(0), true, 2, 0},
		{"put again", always(http.StatusPreconditionFailed), true, 2, 0},
		{"put is denied", always(http.StatusForbidden), true, 1, 2},
		{"put to a proxy's page", always(http.StatusOK), true, 1, 2},
		{"put to an old server", nil, true, 0, 2},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			c, s := attach(t, pack, tc.fault)
			req, want := &pb.CheckpointRequest{Get: "p"}, pack
			if tc.put {
				req, want = &pb.CheckpointRequest{Put: "p", Data: pack}, nil
			}
			for range 2 {
				if got, err := c.Checkpoint(t.Context(), req); err != nil || !bytes.Equal(got, want) {
					t.Errorf("got %q (error %v), want %q", got, err, want)
				}
			}
			if s.links != tc.links || s.relayed != tc.relayed {
				t.Errorf("got %d links and %d relayed packs, want %d and %d", s.links, s.relayed, tc.links, tc.relayed)
			}
		})
	}
}

func TestBucketOnTheServersLoopback(t *testing.T) {
	t.Parallel()
	c, s := attach(t, nil, nil)
	s.bucket = httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		t.Error("a process on the node got the link")
	}))
	defer s.bucket.Close()
	_, err := c.Checkpoint(t.Context(), &pb.CheckpointRequest{Put: "p", Data: []byte("x")})
	rxtest.Must(t, err)
}
