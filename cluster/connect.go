package cluster

import (
	"cmp"
	"encoding/json"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Node attributes that describe the service mesh of the local Consul agent, under Nomad's names.
const (
	AttrConsulConnect = "consul.connect" // "true" if the service mesh is enabled
	AttrConsulGRPC    = "consul.grpc"    // the port that configures Envoy, or -1
	AttrConsulDNSPort = "consul.dns.port"
	AttrConsulDNSAddr = "unique.consul.dns.addr" // set only if tasks in a network namespace can reach the address
)

// The roles that a task can have for a service of the mesh. The last three are the types of gateways.
const (
	MeshProxy          = "proxy"
	MeshNative         = "native"
	GatewayIngress     = "ingress"
	GatewayTerminating = "terminating"
	GatewayMesh        = "mesh"
)

// MeshKind returns the Task.Kind of the task that has a role for the named service.
func MeshKind(role, service string) string { return "connect-" + role + ":" + service }

// Connect makes a service a member of Consul's service mesh (Nomad: connect block,
// https://developer.hashicorp.com/nomad/docs/job-specification/connect). Exactly one field is set. The sidecar_task
// block is not stored, because it has been merged into the task that runs the proxy.
type Connect struct {
	Native         bool // the task speaks the mesh's protocol itself
	SidecarService *SidecarService
	Gateway        *Gateway
}

// Role returns the role of the service's task, such as MeshProxy.
func (c *Connect) Role() string {
	switch {
	case c.SidecarService != nil:
		return MeshProxy
	case c.Gateway == nil:
		return MeshNative
	case c.Gateway.Ingress != nil:
		return GatewayIngress
	case c.Gateway.Terminating != nil:
		return GatewayTerminating
	}
	return GatewayMesh
}

// A Gateway is a proxy at the edge of the mesh. Exactly one of the last three fields is set. Each holds the block of
// that name as Nomad's API encodes it, which for the first two is also the format of Consul's configuration entries.
type Gateway struct {
	Proxy       *GatewayProxy   // never nil
	Ingress     json.RawMessage `json:",omitempty"`
	Terminating json.RawMessage `json:",omitempty"`
	Mesh        json.RawMessage `json:",omitempty"`
}

// GatewayProxy configures the Envoy of a gateway.
type GatewayProxy struct {
	ConnectTimeout                  time.Duration
	EnvoyGatewayBindTaggedAddresses bool
	EnvoyGatewayBindAddresses       json.RawMessage `json:",omitempty"` // Address and Port, by name
	EnvoyGatewayNoDefaultBind       bool
	EnvoyDNSDiscoveryType           string
	Config                          json.RawMessage `json:",omitempty"`
}

// GatewayLANPort returns the label of the port on which a mesh gateway is reached from its own datacenter.
func (s *Service) GatewayLANPort() string { return "connect-mesh-" + s.Name + "-lan" }

// SidecarService describes the registration of a service's proxy.
type SidecarService struct {
	Tags                   []string // nil: the tags of the service
	Port                   string   // label of the proxy's public port
	Proxy                  *SidecarProxy
	DisableDefaultTCPCheck bool
	Meta                   map[string]string // nil: the metadata of the service
}

// SidecarProxy configures a proxy.
type SidecarProxy struct {
	LocalServiceAddress string // "": 127.0.0.1
	LocalServicePort    int    // 0: the port that the service listens on
	Upstreams           []*Upstream
	Expose              *ExposeConfig
	Config              json.RawMessage `json:",omitempty"` // an object that is passed to Consul
	TransparentProxy    *TransparentProxy
}

// TransparentProxy sends the TCP connections of a group's network through its proxy. The job's defaults are filled in.
type TransparentProxy struct {
	UID                  string   // of the proxy, whose own connections are not redirected
	OutboundPort         int      // where the proxy accepts the group's outgoing connections
	ExcludeInboundPorts  []string // labels or numbers
	ExcludeOutboundPorts []int
	ExcludeOutboundCIDRs []string
	ExcludeUIDs          []string
	NoDNS                bool // do not use Consul as the group's DNS server
}

// An Upstream is a service of the mesh that the proxy makes available on a local port or socket.
type Upstream struct {
	DestinationName     string
	DestinationPeer     string
	DestinationType     string
	Datacenter          string
	LocalBindAddress    string
	LocalBindPort       int
	LocalBindSocketPath string
	LocalBindSocketMode string
	MeshGateway         *MeshGateway
	Config              json.RawMessage `json:",omitempty"`
}

// MeshGateway selects the gateway through which an upstream in another datacenter is reached.
type MeshGateway struct{ Mode string }

// ExposeConfig lists the HTTP paths that a proxy serves to clients outside the mesh.
type ExposeConfig struct{ Paths []*ExposePath }

// An ExposePath forwards one path from the port with the label ListenerPort to LocalPathPort.
type ExposePath struct {
	Path          string
	Protocol      string
	LocalPathPort int
	ListenerPort  string
}

// Sidecar returns the service's sidecar_service block, or nil. The block's Proxy is never nil.
func (s *Service) Sidecar() *SidecarService {
	if s.Connect == nil {
		return nil
	}
	return s.Connect.SidecarService
}

// UsesMesh reports whether one of the group's services is a member of the service mesh.
func (g *TaskGroup) UsesMesh() bool {
	return slices.ContainsFunc(g.Services, func(s *Service) bool { return s.Connect != nil })
}

// TransparentService returns the service whose sidecar is a transparent proxy, or nil. A group has at most one.
func (g *TaskGroup) TransparentService() *Service {
	for _, s := range g.Services {
		if s.Sidecar() != nil && s.Sidecar().Proxy.TransparentProxy != nil {
			return s
		}
	}
	return nil
}

// Proxied reports whether the service has a sidecar or is a gateway.
func (s *Service) Proxied() bool { return s.Connect != nil && !s.Connect.Native }

// MeshService returns the service for which t is the proxy, the gateway or the native task, or nil.
func (g *TaskGroup) MeshService(t *Task) *Service {
	for _, s := range g.Services {
		if s.Connect != nil && t.Kind == MeshKind(s.Connect.Role(), s.Name) {
			return s
		}
	}
	return nil
}

// upstreams sets the variables that locate the group's upstreams.
func (e variables) upstreams(g *TaskGroup) {
	for _, s := range g.Services {
		if s.Sidecar() == nil {
			continue
		}
		for _, u := range s.Sidecar().Proxy.Upstreams {
			if u.LocalBindPort == 0 {
				continue // a Unix socket
			}
			ip := cmp.Or(u.LocalBindAddress, "127.0.0.1")
			port := strconv.Itoa(u.LocalBindPort)
			e.set("NOMAD_UPSTREAM_IP_"+u.DestinationName, ip)
			e.set("NOMAD_UPSTREAM_PORT_"+u.DestinationName, port)
			e.set("NOMAD_UPSTREAM_ADDR_"+u.DestinationName, joinHostPort(ip, port))
		}
	}
}

// joinHostPort replaces net.JoinHostPort, which this package must not import.
func joinHostPort(ip, port string) string {
	if strings.Contains(ip, ":") {
		return "[" + ip + "]:" + port
	}
	return ip + ":" + port
}
