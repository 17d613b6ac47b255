package fleet

import (
	"cmp"
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// maxGatewayMetrics limits the text of one gateway's metrics, in bytes.
const maxGatewayMetrics = 64 << 20

// A scrapeStream is a gateway's offer to send its metrics.
type scrapeStream struct {
	requests chan chan<- []byte // each element has room for the response
	ended    <-chan struct{}
}

// Scrape implements pb.FleetServer. A gateway's newer stream replaces its older one.
func (s *Server) Scrape(stream pb.Fleet_ScrapeServer) error {
	ctx := stream.Context()
	client, err := s.identify(ctx, "Scrape")
	if err != nil {
		return err
	}
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	if first.Gateway == "" {
		return status.Error(codes.InvalidArgument, "the first chunk lacks the name of the gateway")
	}

	name := cmp.Or(client.Name, first.Gateway)
	offer := &scrapeStream{requests: make(chan chan<- []byte), ended: ctx.Done()}
	s.scrapes.Store(name, offer)
	defer s.scrapes.CompareAndDelete(name, offer)
	for {
		select {
		case <-ctx.Done():
			return nil
		case response := <-offer.requests:
			text, err := requestMetrics(stream)
			if err != nil {
				return err
			}
			response <- text
		}
	}
}

func requestMetrics(stream pb.Fleet_ScrapeServer) (text []byte, err error) {
	if err := stream.Send(new(pb.ScrapeRequest)); err != nil {
		return nil, err
	}
	for len(text) <= maxGatewayMetrics {
		chunk, err := stream.Recv()
		if err != nil || len(chunk.Text) == 0 {
			return text, err
		}
		text = append(text, chunk.Text...)
	}
	return nil, status.Errorf(codes.ResourceExhausted, "the metrics exceed %d bytes", maxGatewayMetrics)
}

// GatewayMetrics returns a gateway's current metrics as text. It fails with CodeUnavailable unless the gateway is
// connected to this server.
func (s *Server) GatewayMetrics(ctx context.Context, name string) ([]byte, error) {
	errAbsent := cluster.Errorf(cluster.CodeUnavailable, "gateway %.128q is not connected", name)
	found, ok := s.scrapes.Load(name)
	if !ok {
		return nil, errAbsent
	}

	offer := found.(*scrapeStream)
	requests := offer.requests
	response := make(chan []byte, 1)
	for {
		select {
		case requests <- response:
			requests = nil // ask only once
		case text := <-response:
			return text, nil
		case <-offer.ended:
			return nil, errAbsent
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// Gateways returns the names of the gateways that offer their metrics to this server, in any order.
func (s *Server) Gateways() (names []string) {
	for name := range s.scrapes.Range {
		names = append(names, name.(string))
	}
	return names
}
