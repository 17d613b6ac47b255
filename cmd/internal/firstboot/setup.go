package firstboot

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cmd/internal/login"
	"github.com/rxvision/rxvision/internal/pki"
)

// The commands that set up a host by hand write one boot document for each role into documentDir, with secrets in
// files. Run does the rest, and renews the credentials later.

const (
	documentDir = "boot.d"
	secretDir   = "secrets"
)

// ServerOptions holds the choices for a new server. Empty ones keep what an earlier run has chosen.
type ServerOptions struct {
	Region  string
	Address string   // IP address of this host
	Names   []string // further names for the certificates
	Blobs   string   // URL of the store of models
	// BlobsCopied confirms that the files of the previous store are in the new one.
	BlobsCopied bool
}

func (c Config) newHost() *host { return &host{Config: c, now: time.Now, command: runCommand} }

// SecretsDir returns the directory of the region's keys on a server that Init or JoinServer has set up.
func (c Config) SecretsDir() string { return c.newHost().etc(secretDir) }

func (h *host) secretRef(name string) string { return fileScheme + h.etc(secretDir, name) }

func (h *host) documentFile(role string) string { return h.etc(documentDir, role+".json") }

// ownDocument returns the document of a role in documentDir, or nil.
func (h *host) ownDocument(role string) (*Document, error) {
	data, err := os.ReadFile(h.documentFile(role))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return Parse(data)
}

// saveDocument checks a document, and writes it.
func (h *host) saveDocument(d *Document) error {
	data, err := json.MarshalIndent(d, "", "  ")
	if err != nil {
		return err
	}
	if h.doc, err = Parse(data); h.doc != nil {
		err = errors.Join(err, h.checkDocument())
	}
	if err != nil {
		return err
	}
	return writeFile(h.documentFile(d.Role), string(data)+"\n", modePublic)
}

// prepare fails if one of the roles has been set up by other means, or if the package is missing.
func (h *host) prepare(roles ...string) error {
	if _, err := os.Stat(h.etc(roles[0])); err != nil {
		return fmt.Errorf("install rxvision's Debian package first, for its services and users: %w", err)
	}
	if _, err := os.Stat(h.etc("boot.json")); err == nil {
		return fmt.Errorf("%s configures this host: change that file, and run `rxvision first-boot`", h.etc("boot.json"))
	}
	if err := os.MkdirAll(h.etc(secretDir), 0o700); err != nil {
		return fmt.Errorf("run this command as root: %w", err)
	}
	for _, role := range roles {
		dir := filepath.Join(h.Root, "var/lib/rxvision", role)
		entries, _ := os.ReadDir(dir) // a missing directory is empty
		entries = slices.DeleteFunc(entries, func(e fs.DirEntry) bool { return e.Name() == "lost+found" })
		if _, err := os.Stat(h.documentFile(role)); err != nil && len(entries) > 0 {
			return fmt.Errorf("%s holds the data of a %s that was set up in another way: keep managing it that way, "+
				"or stop it and move that directory away", dir, role)
		}
	}
	return nil
}

// checkSameRegion fails if this host trusts another region's CA. The argument is "" for a new region.
func (h *host) checkSameRegion(ca string) error {
	certs, err := pki.ReadCerts(h.caFile())
	if err != nil || strings.Contains(ca, string(pki.EncodeChain([][]byte{certs[0].Raw}))) {
		return nil //nolint:nilerr // the host has no CA yet
	}
	return fmt.Errorf("this host belongs to the region with the CA %s in %s: to start afresh, stop rxvision's services, "+
		"purge the package, and move /etc/rxvision and /var/lib/rxvision away", login.Pin(certs[0]), h.caFile())
}

// Init creates a region with a server and a gateway on this host, or finishes or changes an earlier one. It returns
// the operator's login, whose token is empty if the operator has moved it away.
func Init(ctx context.Context, cfg Config, o ServerOptions) (login.Login, error) {
	h := cfg.newHost()
	if err := h.prepare(RoleServer, RoleGateway); err != nil {
		return login.Login{}, err
	}
	d, err := h.ownDocument(RoleServer)
	if d == nil && err == nil {
		err = h.checkSameRegion("")
		d = &Document{Region: cmp.Or(o.Region, "global"), Settings: map[string]Value{}}
	}
	if err != nil {
		return login.Login{}, err
	}
	if err := h.saveServer(ctx, d, o); err != nil {
		return login.Login{}, err
	}
	if err := Run(ctx, cfg); err != nil {
		return login.Login{}, err
	}
	return cfg.OperatorLogin(ctx)
}

// saveServer completes a server's document, and saves it with that of its gateway.
func (h *host) saveServer(ctx context.Context, d *Document, o ServerOptions) error {
	changes := func(old, chosen string) bool { return old != "" && chosen != "" && old != chosen }
	if changes(d.Region, o.Region) || changes(d.Address, o.Address) {
		return fmt.Errorf("this server is in region %q at %s, which cannot change", d.Region, d.Address)
	}
	d.Role = RoleServer
	d.Cluster = "rxvision"
	d.Address = cmp.Or(d.Address, o.Address)
	h.doc = d
	if err := h.findAddress(ctx); err != nil {
		return errors.New("this host has no default route: choose its address with --advertise")
	}
	d.Address = h.address
	probe, err := net.Listen("tcp", net.JoinHostPort(d.Address, "0"))
	if err != nil || net.ParseIP(d.Address) == nil {
		return fmt.Errorf("--advertise %q: want an IP address of this host", d.Address)
	}
	_ = probe.Close() // it was only a test
	if err := h.chooseBlobs(d, o); err != nil {
		return err
	}

	if len(d.Servers) == 0 {
		d.Servers = []string{d.Address}
	}
	if len(o.Names) > 0 {
		d.Names = o.Names
	}
	d.GatewayNames = append([]string{d.Address}, d.Names...)
	d.Secrets = Secrets{
		CA: h.secretRef("ca.pem"), Server: h.secretRef("server.json"), Operator: h.secretRef("operator.json"),
		Agent: h.secretRef("agents.json"), Gateway: h.secretRef("gateway.json"),
	}
	d.Settings["gateway_url"] = one("https://" + net.JoinHostPort(d.Address, gatewayPort))
	if err := h.saveDocument(d); err != nil {
		return err
	}
	if old, err := h.ownDocument(RoleGateway); old != nil || err != nil {
		return err
	}
	return h.saveDocument(&Document{
		Role: RoleGateway, Cluster: d.Cluster, Region: d.Region, Address: d.Address, Servers: []string{d.Address},
		Secrets: Secrets{CA: d.Secrets.CA, Gateway: d.Secrets.Gateway},
		Settings: map[string]Value{
			"name": one("gateway-" + dashed(d.Address)), "discover": one(h.apiURL()),
			"grpc_addr": one(net.JoinHostPort(d.Address, grpcPort)),
		},
	})
}

func (d *Document) blobs() string { return strings.Join(d.Settings["blobs"].Items, "") }

// chooseBlobs sets the store of models. It does not leave the files of a running server behind by mistake.
func (h *host) chooseBlobs(d *Document, o ServerOptions) error {
	if o.Blobs == "" || o.Blobs == d.blobs() {
		return nil
	}
	local := filepath.Join(h.dataDir(), "blobs")
	if _, err := os.Stat(local); (err == nil || d.blobs() != "") && !o.BlobsCopied {
		return fmt.Errorf("the region keeps its models and checkpoints in %s: stop rxvision-server, copy everything "+
			"from there to %s, and repeat this command with --blobs-copied", cmp.Or(d.blobs(), local), o.Blobs)
	}
	d.Settings["blobs"] = one(o.Blobs)
	return nil
}

// allowBlobDirectory lets the server's sandbox write to a store of models in a directory.
func (h *host) allowBlobDirectory(ctx context.Context) error {
	dir, isDirectory := strings.CutPrefix(h.doc.blobs(), fileScheme)
	if !isDirectory || h.Renew {
		return nil
	}
	dir, _, _ = strings.Cut(dir, "?")
	file := filepath.Join(h.Root, "etc/systemd/system/rxvision-server.service.d/blobs.conf")
	text := fmt.Sprintf("# Written by rxvision first-boot.\n[Unit]\nRequiresMountsFor=%[1]q\n\n[Service]\n"+
		"ReadWritePaths=%[1]q\n", strings.ReplaceAll(dir, "%", "%%"))
	if err := writeFile(file, text, modePublic); err != nil {
		return err
	}
	return h.systemctl(ctx, "daemon-reload")
}

// OperatorLogin returns the addresses and the CA of this host's server, with the first token if that is still here.
func (c Config) OperatorLogin(ctx context.Context) (l login.Login, err error) {
	h := c.newHost()
	if err := h.openServer(); err != nil {
		return l, err
	}
	ca, caErr := os.ReadFile(h.caFile())
	secret, err := h.readSecret(ctx, h.doc.Secrets.Operator)
	var operator operatorKeys
	_ = json.Unmarshal([]byte(secret.Value), &operator) // it may be missing
	l = login.Login{Address: h.apiURL(), Gateway: h.serverSetting("gateway_url"), CA: string(ca), Token: operator.Token}
	return l, errors.Join(caErr, err)
}

// openServer reads the document of a server that Init or JoinServer has set up.
func (h *host) openServer() (err error) {
	if h.doc, err = h.ownDocument(RoleServer); err != nil {
		return err
	}
	if h.doc == nil {
		return errors.New("run this command on a host that `rxvision server init` or `rxvision server join` has set up")
	}
	h.address = h.doc.Address
	return nil
}

// CheckRegionAt fails unless the server at a URL is in this host's region.
func (c Config) CheckRegionAt(ctx context.Context, address string) error {
	certs, err := pki.ReadCerts(c.newHost().etc(secretDir, "ca.pem"))
	if err == nil {
		_, err = login.Discover(ctx, address, login.Pin(certs[0]))
	}
	if err != nil {
		return fmt.Errorf("this host has a server already, which stays in its region: %w", err)
	}
	return nil
}

// Runs reports whether a role's service is running.
func (c Config) Runs(ctx context.Context, role string) bool {
	return c.newHost().systemctl(ctx, "is-active", "--quiet", "rxvision-"+role+".service") == nil
}

// Has reports whether a role has been set up on this host by Init, JoinServer or JoinAgent.
func (c Config) Has(role string) bool {
	_, err := os.Stat(c.newHost().documentFile(role))
	return err == nil
}

// AgentOptions holds the choices for an agent. Empty ones keep what an earlier run has chosen.
type AgentOptions struct{ Address, Name, NodePool string }

// JoinAgent sets up an agent for the region at a URL, and starts it.
func JoinAgent(ctx context.Context, cfg Config, address string, token Token, o AgentOptions) error {
	if token.Role != RoleAgent {
		return errors.New("this token is for a server: create one for agents with `rxvision agent token`")
	}
	h := cfg.newHost()
	region, err := h.discover(ctx, address, token, RoleAgent)
	if err != nil {
		return err
	}
	d, err := h.ownDocument(RoleAgent)
	if err != nil {
		return err
	}
	d = cmp.Or(d, &Document{Role: RoleAgent, Cluster: "rxvision", Settings: map[string]Value{}})
	d.Region = region.Name
	d.Servers = region.Servers
	d.Address = cmp.Or(o.Address, d.Address)
	d.Secrets = Secrets{CA: h.secretRef("ca.pem"), Agent: h.secretRef("agent.token")}
	for name, value := range map[string]string{"name": o.Name, "node_pool": o.NodePool, "discover": address} {
		if value != "" {
			d.Settings[name] = one(value)
		}
	}

	err = errors.Join(h.replaceSecret("ca.pem", region.CA), h.replaceSecret("agent.token", token.Secret))
	if err == nil {
		err = h.saveDocument(d)
	}
	if err != nil {
		return err
	}
	return h.runOwn(ctx, RoleAgent)
}

func (h *host) replaceSecret(name, value string) error {
	return pki.Replace(h.etc(secretDir, name), []byte(value), pki.ModeKey)
}

// discover describes the region that a token belongs to, if this host may take the roles in it.
func (h *host) discover(ctx context.Context, address string, token Token, roles ...string) (*apitype.Region, error) {
	if err := h.prepare(roles...); err != nil {
		return nil, err
	}
	region, err := login.Discover(ctx, address, token.Pin)
	if err != nil {
		return nil, err
	}
	return region, h.checkSameRegion(region.CA)
}

// ErrNoSharedStore means that a region cannot have more than one server yet.
var ErrNoSharedStore = errors.New("several servers need a store of models that they share, and this region has none: " +
	"on its server, run `rxvision server init --blobs URL` with a bucket or with file:///DIR?shared=true")

// JoinServer adds a server and a gateway on this host to the region at a URL.
func JoinServer(ctx context.Context, cfg Config, address string, token Token, o ServerOptions) error {
	h := cfg.newHost()
	region, err := h.discover(ctx, address, token, RoleServer, RoleGateway)
	switch {
	case err != nil:
		return err
	case !region.SharedStore:
		return ErrNoSharedStore
	case token.Role != RoleServer:
		return errors.New("this token is for agents: create one for a server with `rxvision server token`")
	}

	// The keys are on disk before the token is spent, and the document is written last.
	offer, spend, err := fetchOffer(ctx, login.Login{Address: address, CA: region.CA, Token: token.Secret}, token)
	if err != nil {
		return err
	}
	d := &Document{Region: region.Name, Servers: region.Raft, Names: offer.Names, Settings: offer.Settings}
	d.Settings["bootstrap_expect"] = one("0")
	if err := errors.Join(h.replaceSecret("ca.pem", region.CA), h.replaceSecret("server.json", offer.Keys)); err != nil {
		return err
	}
	if err := h.saveServer(ctx, d, o); err != nil {
		return errors.Join(err, os.Remove(h.etc(secretDir, "server.json")))
	}
	if err := spend(); err != nil {
		return errors.Join(err, os.Remove(h.documentFile(RoleServer)), os.Remove(h.documentFile(RoleGateway)),
			os.Remove(h.etc(secretDir, "server.json")))
	}
	return Run(ctx, cfg)
}

// sharedSettings returns the settings that a joining server takes over.
func (d *Document) sharedSettings() map[string]Value {
	settings := maps.Clone(d.Settings)
	for _, own := range []string{"name", "data_dir", "http_addr", "rpc_addr", "raft_addr"} {
		delete(settings, own)
	}
	return settings
}

// runOwn runs a role's document in documentDir.
func (h *host) runOwn(ctx context.Context, role string) (err error) {
	if h.doc, err = h.ownDocument(role); h.doc != nil {
		err = errors.Join(err, h.checkDocument())
	}
	if err != nil {
		return fmt.Errorf("the boot document in %s is invalid:\n%w", h.documentFile(role), err)
	}
	if err := h.allowBlobDirectory(ctx); err != nil {
		return err
	}
	return h.configure(ctx)
}
