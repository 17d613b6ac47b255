package api

import (
	"cmp"
	"net/http"
	"runtime"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/server/api/consoleapi"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
)

// raftProtocol is the Raft protocol version that servers use.
const raftProtocol = "3"

// frontPage serves a short usage note for browsers.
func (s *Server) frontPage(r *request) (any, error) {
	if strings.Contains(r.Header.Get("Accept"), "text/html") {
		return consoleapi.Redirect(r.Request), nil
	}
	return endpoint.Stream(func(w http.ResponseWriter) error {
		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
		_, err := w.Write([]byte("rxvision " + s.cfg.Version + ", server " + s.cfg.Name + " of region " +
			s.cfg.Region + "\n\n" +
			"This is the API, in Nomad's dialect:\n\n" +
			"    export NOMAD_ADDR=http://THIS-ADDRESS\n" +
			"    rxvision node status\n" +
			"    rxvision job run JOB.nomad.hcl\n"))
		return err
	}), nil
}

// statusLeader waits for a leader and returns its Raft address.
func (s *Server) statusLeader(r *request) (any, error) {
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	_, address := s.cfg.Store.Leader()
	return address, nil
}

func (s *Server) regions(*request) (any, error) { return []string{s.cfg.Region}, nil }

// selfReply describes this server to clients such as `nomad agent-info`.
type selfReply struct {
	Config map[string]any               `json:"config"`
	Member member                       `json:"member"`
	Stats  map[string]map[string]string `json:"stats"`
}

func (s *Server) agentSelf(r *request) (any, error) {
	_, leader := s.cfg.Store.Leader()
	reply := &selfReply{
		Config: map[string]any{
			"Region": s.cfg.Region, "Datacenter": s.cfg.Datacenter, "NodeName": s.cfg.Name,
			"Version": map[string]any{"Version": s.cfg.Version},
			"ACL":     map[string]any{"Enabled": s.cfg.ACL.Enabled},
			"Server":  map[string]any{"Enabled": true},
			"Client":  map[string]any{"Enabled": false},
			"UI":      map[string]any{"Enabled": false, "ShowCLIHints": false},
		},
		Stats: map[string]map[string]string{
			"nomad": {
				"server": "true", "leader": strconv.FormatBool(s.cfg.Store.IsLeader()), "leader_addr": leader,
				"known_regions": "1", "version": s.cfg.Version,
			},
			"raft": s.cfg.Store.Stats(),
			"runtime": {
				"arch": runtime.GOARCH, "kernel.name": runtime.GOOS, "version": runtime.Version(),
				"cpu_count": strconv.Itoa(runtime.NumCPU()), "max_procs": strconv.Itoa(runtime.GOMAXPROCS(0)),
				"goroutines": strconv.Itoa(runtime.NumGoroutine()),
			},
		},
	}
	if id := s.localNode(r); id != "" {
		reply.Config["Client"] = map[string]any{"Enabled": true}
		reply.Stats["client"] = map[string]string{"node_id": id}
	}
	self := Peer{
		ID: s.cfg.ID, Name: s.cfg.Name, Region: s.cfg.Region, Datacenter: s.cfg.Datacenter,
		Version: s.cfg.Version, Status: "alive",
	}
	if peers, _, err := s.peers(); err == nil {
		for _, p := range peers {
			if p.ID == s.cfg.ID {
				self = p
			}
		}
	}
	reply.Member = s.member(self)
	return reply, nil
}

// localNode returns the ID of the node that a request is about, or "". An agent names its node in the requests that it
// forwards. Under `rxvision dev`, the only node stands in, as in Nomad's dev mode.
func (s *Server) localNode(r *request) string {
	if id := r.query.Get("node_id"); id != "" || !s.cfg.SingleUser {
		return id
	}
	if nodes := s.cfg.Store.State().Snapshot().Nodes(nil, ""); len(nodes) == 1 {
		return nodes[0].ID
	}
	return ""
}

// health describes one role, server or client, in the response to a health check.
type health struct {
	OK      bool   `json:"ok"`
	Message string `json:"message"`
}

type healthReply struct {
	Server *health `json:"server,omitempty"`
	Client *health `json:"client,omitempty"`
}

// agentHealth responds with 200 if the server has a leader and a writable disk, and its audit log admits calls.
// Otherwise it responds with 500. The body is JSON in both cases.
func (s *Server) agentHealth(r *request) (any, error) {
	var reply healthReply
	switch what := r.query.Get("type"); what {
	case "", "server":
		reply.Server = &health{OK: s.hasLeader(), Message: "ok"}
		if !reply.Server.OK {
			reply.Server.Message = cluster.ErrNoLeader.Text
		}
		if s.cfg.Servers != nil {
			if err := s.cfg.Servers.Disk(); err != nil {
				reply.Server.OK = false
				reply.Server.Message = err.Error()
			}
		}
		if s.cfg.Audit != nil {
			if err := auditError(s.cfg.Audit.Refusing()); err != nil {
				reply.Server = &health{Message: err.Error()}
			}
		}
	case "client":
		reply.Client = &health{Message: "client not enabled"}
	default:
		return nil, badRequest("unknown type %q: use server or client", what)
	}
	if r.query.Get("type") != "server" && s.localNode(r) != "" {
		reply.Client = &health{OK: true, Message: "ok"}
	}
	if !cmp.Or(reply.Server, reply.Client).OK {
		return statusBody{http.StatusInternalServerError, &reply}, nil
	}
	return &reply, nil
}

// statusBody is a response with an explicit status and no X-Nomad-Index header.
type statusBody struct {
	status int
	body   any
}

// hasLeader reports whether the region has a leader. This server counts as leader only after it has applied all
// earlier log entries.
func (s *Server) hasLeader() bool {
	if s.cfg.Store.IsLeader() {
		return true
	}
	leader, _ := s.cfg.Store.Leader()
	return leader != "" && leader != s.cfg.ID
}
