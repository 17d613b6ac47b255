package api

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/telemetry/diag"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
)

const (
	scrapePath = "/v1/operator/metrics"
	// maxScrape limits the metrics of one process, in bytes.
	maxScrape = 64 << 20
)

// A ScrapeTarget describes one process in the format of Prometheus's HTTP service discovery.
type ScrapeTarget struct {
	Targets []string          `json:"targets"`
	Labels  map[string]string `json:"labels"`
}

// listScrapeTargets lists the servers, agents and gateways, each at the address under which the caller has reached this
// server. It reads the local state, because monitoring must work without a leader.
func (s *Server) listScrapeTargets(r *request) (any, error) {
	targets := []ScrapeTarget{}
	add := func(role, name, parameter, id string) {
		targets = append(targets, ScrapeTarget{Targets: []string{r.Host}, Labels: map[string]string{
			"job": "rxvision-" + role, "instance": role + "/" + name,
			"__metrics_path__": scrapePath, "__param_" + parameter: id,
		}})
	}

	peers, _, err := s.peers()
	if err != nil {
		return nil, err
	}
	for _, p := range peers {
		if p.Member {
			add("server", p.Name, "server_id", p.ID)
		}
	}

	snap := s.cfg.Store.State().Snapshot()
	for _, n := range snap.Nodes(nil, "") {
		if n.Status != cluster.NodeStatusDown { // a lost node has an alert of its own
			add("agent", fmt.Sprintf("%s/%.8s", n.Name, n.ID), "node_id", n.ID) // names can repeat
		}
	}

	var gateways []string
	if s.cfg.Gateways != nil {
		gateways = s.cfg.Gateways()
	}
	for _, e := range snap.Enrollments(nil, cluster.RoleGateway) {
		if !e.Revoked {
			gateways = append(gateways, e.Name)
		}
	}
	slices.Sort(gateways)
	for _, name := range slices.Compact(gateways) {
		add("gateway", name, "gateway", name)
	}
	return targets, nil
}

// scrape returns the metrics of the server, node or gateway that the query names.
func (s *Server) scrape(r *request) (any, error) {
	read := s.processMetrics
	if r.query.Get("gateway") != "" {
		read = s.gatewayMetrics
	}
	text, err := read(r)
	if err != nil {
		return nil, err
	}
	return endpoint.Stream(func(w http.ResponseWriter) error {
		w.Header().Set("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		_, err := w.Write(text)
		return err
	}), nil
}

func (s *Server) processMetrics(r *request) ([]byte, error) {
	frames, _, err := s.diagnose(r, diag.Request{Kind: diag.KindMetrics})
	if err != nil {
		return nil, err
	}
	return joinFrames(frames, maxScrape)
}

// gatewayMetrics asks this server and then the others, because a gateway may be connected to any of them.
func (s *Server) gatewayMetrics(r *request) ([]byte, error) {
	if s.cfg.Agents == nil || s.cfg.Process == nil {
		return nil, errNoAgents
	}
	peers, _, err := s.peers()
	if err != nil {
		return nil, err
	}

	req := diag.Request{Kind: diag.KindMetrics, Gateway: r.query.Get("gateway")}
	text, err := joinFrames(serveLocally(r.Context(), s.cfg.Process, req), maxScrape)
	for _, p := range peers {
		if err == nil {
			break
		}
		if p.ID == s.cfg.ID || p.Status != peerAlive {
			continue
		}
		var frames Frames
		if frames, err = s.cfg.Agents.DiagnoseServer(r.Context(), p.ID, req); err == nil {
			text, err = joinFrames(frames, maxScrape)
		}
	}
	return text, err
}

// joinFrames reads and closes a response of at most limit bytes.
func joinFrames(frames Frames, limit int) (data []byte, err error) {
	defer frames.Close()
	for len(data) <= limit {
		f, err := frames.Next()
		if errors.Is(err, io.EOF) {
			return data, nil
		}
		if err != nil {
			return nil, err
		}
		data = append(data, f.Data...)
	}
	return nil, cluster.Errorf(cluster.CodeInternal, "the response is over the limit of %d bytes", limit)
}
