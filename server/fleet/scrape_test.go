package fleet

import (
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

func TestGatewayMetrics(t *testing.T) {
	s := startSecure(t, everybody)
	conn, _, _ := s.enroll(cluster.RoleGateway, "own")
	stream, err := pb.NewFleetClient(conn).Scrape(t.Context())
	ok(t, err)
	for _, text := range []string{"", "up ", "1", "", "up 2", "", "cut off"} {
		ok(t, stream.Send(&pb.ScrapeChunk{Gateway: "other", Text: []byte(text)}))
	}
	ok(t, stream.CloseSend())
	for len(s.Gateways()) == 0 {
		time.Sleep(time.Millisecond)
	}

	if text, err := s.GatewayMetrics(t.Context(), "other"); err == nil {
		t.Errorf("a gateway has sent %q under another name than its certificate's", text)
	}
	for _, want := range []string{"up 1", "up 2"} {
		if text, err := s.GatewayMetrics(t.Context(), "own"); string(text) != want {
			t.Errorf("got %q, %v; want %q", text, err, want)
		}
	}
	if text, err := s.GatewayMetrics(t.Context(), "own"); cluster.CodeOf(err) != cluster.CodeUnavailable {
		t.Errorf("an unfinished response: got %q, %v; want CodeUnavailable", text, err)
	}
}
