package api

import (
	"fmt"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/internal/acl"
)

// describeRegion needs no token, because a host learns the CA from it before it can send one safely.
func (s *Server) describeRegion(*request) (any, error) {
	peers, _, err := s.peers()
	if err != nil {
		return nil, err
	}
	out := &apitype.Region{Name: s.cfg.Region, SharedStore: s.cfg.SharedStore, SingleUser: s.cfg.SingleUser}
	if s.cfg.CA != nil {
		if out.CA, out.BrowserCA, err = s.cfg.CA(); err != nil {
			return nil, fmt.Errorf("read the CA: %w", err)
		}
	}
	if gateway := s.cfg.Console.Gateway; gateway != nil {
		out.Gateway = gateway.String()
	}
	for _, p := range peers {
		if p.Member && p.RPCAddr != "" {
			out.Servers = append(out.Servers, p.RPCAddr)
			out.APIs = append(out.APIs, "https://"+p.HTTPAddr)
			out.Raft = append(out.Raft, p.Address)
		}
	}
	return out, nil
}

// Session describes a server and its caller to the console.
type Session struct {
	Region, Version string
	ACL             bool   // access control is enabled
	LoggedIn        bool   // the request had a token
	Token           string // its name
	// May holds the caller's capabilities that concern whole pages. Those of namespaces count if any namespace has them.
	May              []acl.Capability
	Gateway, History bool   // whether models can be tried, and whether charts can reach back further than ten minutes
	MLflowPort       string // "" without MLflow
}

// DefaultMLflowPort is the port of MLflow's proxy.
const DefaultMLflowPort = "7649"

func (s *Server) consoleSession(r *request) (any, error) {
	c := s.cfg.Console
	out := &Session{
		Region: s.cfg.Region, Version: s.cfg.Version, ACL: s.cfg.ACL.Enabled, LoggedIn: r.caller.Token != nil,
		Gateway: c.Gateway != nil, History: c.History != nil, MLflowPort: c.MLflowPort,
	}
	if out.MLflowPort != "" && r.Header.Get("X-Forwarded-For") != "" {
		out.MLflowPort = DefaultMLflowPort // the load balancer's; this server's own may be dynamic and closed
	}
	if out.LoggedIn {
		out.Token = r.caller.Token.Holder()
	}
	out.May = filter([]acl.Capability{
		acl.ListJobs, acl.SubmitJob, acl.ModelRead, acl.NodeRead, acl.NodeWrite, acl.OperatorRead,
		acl.ModelInfer, acl.Management,
	}, r.caller.ACL.AllowSome)
	return out, nil
}
