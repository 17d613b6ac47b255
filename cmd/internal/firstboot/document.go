// Package firstboot configures a host as a server, agent, gateway or platform host from a boot document, and creates a
// region from empty secrets. docs/operate/first-boot.md describes the document and the steps.
//
// Hosts coordinate only through secrets, which are written with compare-and-swap. Every credential is stored before it
// is used, and every step can be repeated, so any server can finish what another one began.
package firstboot

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/pki"
)

// The roles of a host.
const (
	RoleServer   = "server"
	RoleAgent    = "agent"
	RoleGateway  = "gateway"
	RolePlatform = "platform"
)

const (
	consulScheme = "consul://"
	fileScheme   = "file://"
)

// Document describes a host. It contains no secrets.
type Document struct {
	Role         string           `json:"role"`
	Cluster      string           `json:"cluster"`
	Region       string           `json:"region"`
	Datacenter   string           `json:"datacenter,omitempty"`
	Servers      []string         `json:"servers"`
	Secrets      Secrets          `json:"secrets"`
	Names        []string         `json:"names,omitempty"`
	GatewayNames []string         `json:"gateway_names,omitempty"`
	Group        string           `json:"group,omitempty"`
	Address      string           `json:"address,omitempty"`
	DataVolume   string           `json:"data_volume,omitempty"`
	Platform     *Platform        `json:"platform,omitempty"`
	Settings     map[string]Value `json:"settings"` // Parse replaces dashes in the keys with underscores
}

// Secrets holds references to a region's secrets. Each is a file URL, or a reference that the Cloud understands.
type Secrets struct {
	CA       string `json:"ca"`
	Server   string `json:"server,omitempty"`
	Agent    string `json:"agent,omitempty"`
	Gateway  string `json:"gateway,omitempty"`
	Operator string `json:"operator,omitempty"`
	Platform string `json:"platform,omitempty"`
	// Pools holds the secrets of further node pools by name. To a server, Agent is the secret of the default pool.
	Pools map[string]string `json:"pools,omitempty"`
}

// Value is the value of a setting. Numbers and booleans are kept as text, as on a command line.
type Value struct {
	Items []string // exactly one, unless List is set
	List  bool
}

func one(text string) Value { return Value{Items: []string{text}} }

func (v Value) text() string { return strings.Join(v.Items, "") }

func list(items []string) Value { return Value{Items: items, List: true} }

// MarshalJSON writes a string or a list of strings.
func (v Value) MarshalJSON() ([]byte, error) {
	if v.List {
		return json.Marshal(append([]string{}, v.Items...))
	}
	return json.Marshal(strings.Join(v.Items, ""))
}

// UnmarshalJSON accepts a string, a number, a boolean or a list of strings.
func (v *Value) UnmarshalJSON(data []byte) error {
	switch data[0] {
	case '[':
		v.List = true
		return json.Unmarshal(data, &v.Items)
	case '"':
		v.Items = make([]string, 1)
		return json.Unmarshal(data, &v.Items[0])
	case '{', 'n':
		return fmt.Errorf("setting with the value %.40s: use a string, a number, a boolean or a list of strings", data)
	}
	*v = one(string(data))
	return nil
}

// Parse decodes a boot document, fills in the defaults and reports all errors together. It returns the document
// along with the errors, unless the JSON is invalid.
func Parse(data []byte) (*Document, error) {
	d := new(Document)
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(d); err != nil {
		return nil, fmt.Errorf("invalid JSON: %w", err)
	}
	if decoder.More() {
		return nil, errors.New("invalid JSON: text follows the object")
	}
	d.Region = cmp.Or(d.Region, "global")
	d.Datacenter = cmp.Or(d.Datacenter, "dc1")
	settings := map[string]Value{}
	for name, v := range d.Settings {
		settings[strings.ReplaceAll(name, "-", "_")] = v
	}
	d.Settings = settings
	return d, errors.Join(append(d.problems(), d.platformProblems()...)...)
}

var (
	settingName = regexp.MustCompile(`^[a-z][a-z0-9_]*$`)
	poolName    = regexp.MustCompile(`^[\w-]{1,128}$`)
	dnsName     = regexp.MustCompile(`^(\*\.)?[\w-]+(\.[\w-]+)*$`)
)

func (d *Document) problems() (errs []error) {
	addError := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if !slices.Contains([]string{RoleServer, RoleAgent, RoleGateway, RolePlatform}, d.Role) {
		addError(`role %q: use "server", "agent", "gateway" or "platform"`, d.Role)
	}
	if d.Cluster == "" {
		addError("cluster is required: it names the installation")
	}
	if err := pki.CheckRegion(d.Region); err != nil {
		addError("region: %w", err)
	}
	if len(d.Servers) == 0 {
		addError("servers is required: list their addresses, or consul://SERVICE")
	}
	for _, s := range d.Servers {
		if !strings.HasPrefix(s, consulScheme) && !validAddress(withPort(s, rpcPort)) {
			addError("servers: %q: want HOST, HOST:PORT or consul://SERVICE", s)
		}
	}
	if _, chosen := d.Settings["bootstrap_expect"]; d.Role == RoleServer && !chosen {
		if n := d.expectedServers(); n > 5 || n > 0 && n%2 == 0 {
			addError("servers has %d entries: list the 1, 3 or 5 servers of this site, or set bootstrap_expect", n)
		}
	}
	refs := d.neededSecrets()
	for _, name := range slices.Sorted(maps.Keys(refs)) {
		if refs[name] == "" {
			addError("secrets.%s is required for role %s", name, d.Role)
		}
	}
	for _, pool := range slices.Sorted(maps.Keys(d.Secrets.Pools)) {
		if d.Role != RoleServer || pool == cluster.DefaultNodePool || !poolName.MatchString(pool) {
			addError("secrets.pools: %q: a server lists the node pools besides default here; otherwise use secrets.agent", pool)
		}
	}
	names := slices.Concat(d.Names, d.GatewayNames)
	if len(names) > 0 && d.Role != RoleServer {
		addError("names and gateway_names belong in the servers' document, because servers sign the certificates")
	}
	if d.Group != "" && d.Role != RoleAgent {
		addError("group %q: only agents belong to a node group", d.Group)
	}
	for _, name := range names {
		if !validHost(name) {
			addError("certificate name %q: want a DNS name or an IP address", name)
		}
	}
	if ip, err := netip.ParseAddr(d.Address); d.Address != "" && (err != nil || ip.IsUnspecified()) {
		addError("address %q: want an IP address of this host", d.Address)
	}
	texts := slices.Concat([]string{d.Cluster, d.Datacenter, d.Group, d.DataVolume}, d.Servers)
	for _, name := range slices.Sorted(maps.Keys(d.Settings)) {
		texts = append(texts, d.Settings[name].Items...)
		switch {
		case !settingName.MatchString(name):
			addError("settings: %q is not the name of a setting", name)
		case name == "region":
			addError("settings.region: use the field region, which also goes into the certificates")
		case name == "dev" || name == "acl" && d.Role == RoleServer:
			addError("settings.%s: first-boot always sets up TLS and access control", name)
		}
	}
	for _, text := range texts {
		if strings.ContainsFunc(text, unicode.IsControl) {
			addError("%.60q contains a control character", text)
		}
	}
	return errs
}

// neededSecrets returns the references that the host uses, by name.
func (d *Document) neededSecrets() map[string]string {
	s := d.Secrets
	switch {
	case d.Role == RoleAgent:
		return map[string]string{"ca": s.CA, "agent": s.Agent}
	case d.Role == RoleGateway:
		return map[string]string{"ca": s.CA, "gateway": s.Gateway}
	case d.Role == RolePlatform:
		return map[string]string{"ca": s.CA, "platform": s.Platform}
	case d.Role != RoleServer:
		return nil
	}
	refs := map[string]string{"server": s.Server, "agent": s.Agent, "gateway": s.Gateway}
	if !d.standby() {
		refs["ca"] = s.CA
		refs["operator"] = s.Operator
	}
	if d.Platform != nil {
		refs["platform"] = s.Platform
	}
	for pool, ref := range s.Pools {
		refs["pools."+pool] = ref
	}
	return refs
}

func (d *Document) standby() bool { return d.Settings["standby"].text() != "" }

func (d *Document) usesConsul() bool {
	return slices.ContainsFunc(d.Servers, func(s string) bool { return strings.HasPrefix(s, consulScheme) })
}

// expectedServers returns the number of servers that bootstrap the region.
func (d *Document) expectedServers() int {
	if d.usesConsul() {
		return 3
	}
	return len(d.Servers)
}

// serverAddresses returns the servers, and adds the port where it is missing.
func (d *Document) serverAddresses(port string) (addrs []string) {
	for _, s := range d.Servers {
		addrs = append(addrs, withPort(s, port))
	}
	return addrs
}

func withPort(addr, port string) string {
	if _, _, err := net.SplitHostPort(addr); err == nil || strings.HasPrefix(addr, consulScheme) {
		return addr
	}
	return net.JoinHostPort(addr, port)
}

func validAddress(addr string) bool {
	host, port, err := net.SplitHostPort(addr)
	if err == nil {
		_, err = strconv.ParseUint(port, 10, 16)
	}
	return err == nil && validHost(host)
}

func validHost(name string) bool { return net.ParseIP(name) != nil || dnsName.MatchString(name) }

// The default ports.
const (
	httpPort    = "7646"
	rpcPort     = "7647"
	raftPort    = "7648"
	gatewayPort = "8080"
	grpcPort    = "8081"
)
