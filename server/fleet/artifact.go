package fleet

import (
	"context"
	"errors"
	"io"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// chunkSender is the sending side of an artifact stream.
type chunkSender interface {
	Context() context.Context
	Send(*pb.ArtifactChunk) error
}

// Artifact implements pb.FleetServer. If this server does not store the artifact, the artifact is relayed from a peer.
func (s *Server) Artifact(req *pb.ArtifactRequest, stream pb.Fleet_ArtifactServer) error {
	if _, err := s.identify(stream.Context(), "Artifact"); err != nil {
		return err
	}
	if req.Direct {
		link, size := s.cfg.Links.Blob(stream.Context(), req.Digest)
		if link != nil && req.Offset < size {
			return stream.Send(&pb.ArtifactChunk{Size: size, Link: wireLink(link)})
		}
	}

	r, size, err := s.OpenArtifact(stream.Context(), req.Digest, req.Offset)
	if err != nil {
		return toStatus(err)
	}
	defer r.Close()
	return sendArtifact(stream, r, size)
}

func wireLink(l *blob.Link) *pb.BucketLink {
	if l == nil {
		return nil
	}
	return &pb.BucketLink{Url: l.URL, Header: l.Header, Root: l.Root}
}

// OpenArtifact opens an artifact at offset, on whichever server stores it, and returns its total size. The caller
// must close the reader.
func (s *Server) OpenArtifact(ctx context.Context, digest string, offset int64) (io.ReadCloser, int64, error) {
	r, size, err := s.cfg.Blobs.Open(ctx, digest, offset)
	if cluster.CodeOf(err) != cluster.CodeNotFound {
		return r, size, err
	}
	for _, id := range s.peerIDs() {
		r, size, peerErr := s.openRemote(ctx, id, digest, offset)
		if peerErr == nil {
			return r, size, nil
		}
		if ctx.Err() != nil {
			return nil, 0, ctx.Err()
		}
		if errors.Is(peerErr, context.Canceled) { // not by our caller, so the connection was closed
			peerErr = cluster.Errorf(cluster.CodeUnavailable, "server %s: the connection was closed", id)
		}
		// Report the peer's error instead of "not found", because the peer that failed may have the artifact.
		if cluster.CodeOf(peerErr) != cluster.CodeNotFound {
			err = peerErr
		}
	}
	return nil, 0, err
}

// openRemote opens an artifact stored on another server.
func (s *Server) openRemote(ctx context.Context, serverID, digest string, offset int64) (io.ReadCloser, int64, error) {
	client, err := s.client(serverID)
	if err != nil {
		return nil, 0, err
	}
	ctx, cancel := context.WithCancel(ctx)
	stream, err := client.Artifact(ctx, &pb.ArtifactRequest{Digest: digest, Offset: offset})
	var first *pb.ArtifactChunk
	if err == nil {
		first, err = stream.Recv()
	}
	if err != nil {
		cancel()
		return nil, 0, fromStatus(serverID, err)
	}
	return &peerArtifact{server: serverID, stream: stream, rest: first.Data, cancel: cancel}, first.Size, nil
}

// peerArtifact reads the chunks that another server sends.
type peerArtifact struct {
	server string
	stream pb.Peers_ArtifactClient
	rest   []byte
	cancel context.CancelFunc
}

func (r *peerArtifact) Read(p []byte) (int, error) {
	for len(r.rest) == 0 {
		c, err := r.stream.Recv()
		if errors.Is(err, io.EOF) {
			return 0, io.EOF
		}
		if err != nil {
			return 0, fromStatus(r.server, err)
		}
		r.rest = c.Data
	}
	n := copy(p, r.rest)
	r.rest = r.rest[n:]
	return n, nil
}

func (r *peerArtifact) Close() error { r.cancel(); return nil }

// Artifact implements pb.PeersServer. It serves only locally stored artifacts.
func (p *peerService) Artifact(req *pb.ArtifactRequest, stream pb.Peers_ArtifactServer) error {
	r, size, err := p.server.cfg.Blobs.Open(stream.Context(), req.Digest, req.Offset)
	if err != nil {
		return toStatus(err)
	}
	defer r.Close()
	return sendArtifact(stream, r, size)
}

// sendArtifact sends r in chunks. The first chunk carries the size and may have no data.
func sendArtifact(stream chunkSender, r io.Reader, size int64) error {
	buf := make([]byte, artifactChunk)
	first := true
	for {
		n, err := io.ReadFull(r, buf)
		if n > 0 || first {
			chunk := &pb.ArtifactChunk{Data: buf[:n]}
			if first {
				chunk.Size = size
				first = false
			}
			if err := stream.Send(chunk); err != nil {
				return err
			}
		}
		if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
			return nil
		}
		if err != nil {
			return toStatus(err)
		}
	}
}
