package firstboot

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cmd/internal/login"
	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/raftstore/recovery"
)

// The commands that set up a host by hand write one boot document for each role into documentDir, with secrets in
// files. Run does the rest, and renews the credentials later.

const (
	documentDir = "boot.d"
	secretDir   = "secrets"
)

// ServerOptions holds the choices for a new server. Empty ones keep what an earlier run has chosen.
type ServerOptions struct {
	Region   string
	Address  string   // IP address of this host
	Names    []string // further names for the certificates
	Blobs    string   // URL of the store of models
	Backup   string   // URL of the backup
	Snapshot string   // archive to load into a server that has only the region's secrets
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

// encodeDocument checks a document, and returns its text.
func (h *host) encodeDocument(d *Document) ([]byte, error) {
	data, err := json.MarshalIndent(d, "", "  ")
	if err != nil {
		return nil, err
	}
	reader := h.newHost()
	if reader.doc, err = Parse(data); reader.doc != nil {
		err = errors.Join(err, reader.checkDocument())
	}
	return data, err
}

// saveDocument checks a document, and writes it.
func (h *host) saveDocument(d *Document) error {
	data, err := h.encodeDocument(d)
	if err != nil {
		return err
	}
	return writeFile(h.documentFile(d.Role), string(data)+"\n", modePublic)
}

// lock waits until no other process configures this host.
func (h *host) lock(ctx context.Context) (unlock func(), err error) {
	file, err := os.Open(h.etc(RoleServer)) // other users cannot open it, and so not block it
	if err != nil {
		return nil, fmt.Errorf("install rxvision's Debian package, and run this command as root: %w", err)
	}
	unlock = func() { _ = file.Close() } // nothing was written
	try := func(context.Context) error { return syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) }
	if try(ctx) == nil {
		return unlock, nil
	}
	if err := h.retry(ctx, "wait for another command that configures this host", try); err != nil {
		unlock()
		return nil, err
	}
	return unlock, nil
}

// checkHost fails if one of the roles has been set up by other means, or if the package is missing.
func (h *host) checkHost(roles ...string) error {
	if _, err := os.Stat(h.etc(roles[0])); err != nil {
		return fmt.Errorf("install rxvision's Debian package first, for its services and users: %w", err)
	}
	if _, err := os.Stat(h.etc("boot.json")); err == nil {
		return fmt.Errorf("%s configures this host: change that file, and run `rxvision first-boot`", h.etc("boot.json"))
	}
	if err := unix.Access(h.etc(), unix.W_OK); err != nil {
		return fmt.Errorf("run this command as root: %w", err)
	}
	for _, role := range roles {
		dir := filepath.Join(h.Root, "var/lib/rxvision", role)
		if !h.Has(role) && !isEmpty(dir) {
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

// A Result describes a server that has been set up.
type Result struct {
	Login        login.Login // its token is empty if this host has none
	Join         string      // HOST:PORT for other hosts, with a DNS name if the server has one
	Backup       string      // URL; "" for none
	RecoveryFile string      // path; "" unless this command has written it
	Moved        bool        // the server has a new address
}

// Init creates a region with a server and a gateway on this host, or finishes or changes an earlier one.
func Init(ctx context.Context, cfg Config, o ServerOptions) (r Result, err error) {
	h := cfg.newHost()
	if err := h.checkHost(RoleServer, RoleGateway); err != nil {
		return r, err
	}
	unlock, err := h.lock(ctx)
	if err != nil {
		return r, err
	}
	defer unlock()

	if h.doc, err = h.ownDocument(RoleServer); err != nil {
		return r, err
	}
	if h.doc != nil {
		err = h.adopt(ctx)
	} else {
		err = h.checkSameRegion("")
		h.doc = &Document{Region: cmp.Or(o.Region, "global"), Settings: map[string]Value{}}
	}
	if err != nil {
		return r, err
	}

	oldAddress := h.doc.Address
	if err := h.planServer(ctx, o); err != nil {
		return r, err
	}
	if err := h.checkState(ctx, o.Snapshot); err != nil {
		return r, err
	}
	if err := h.chooseStorage(ctx, o); err != nil {
		return r, err
	}
	if err := h.saveServer(); err != nil {
		return r, err
	}
	r, err = h.startRegion(ctx, o.Backup != "")
	r.Moved = oldAddress != "" && oldAddress != h.address
	return r, err
}

// startRegion starts the roles of a server's host, and publishes its setup. It writes the recovery file if the backup
// is new, or if newFile is set.
func (h *host) startRegion(ctx context.Context, newFile bool) (r Result, err error) {
	old, err := h.readSetup(ctx, h.file(setupFile))
	if err != nil {
		return r, err
	}
	if err := h.runOwn(ctx, RoleServer); err != nil {
		return r, err
	}
	s, err := h.publish(ctx, true)
	if err != nil {
		return r, err
	}

	if r.Login, err = h.OperatorLogin(ctx); err != nil {
		return r, err
	}
	if saved, _ := login.Load(); saved.CA == r.Login.CA { // a damaged login has no token
		r.Login.Token = cmp.Or(r.Login.Token, saved.Token)
	}
	r.Join = strings.TrimPrefix(r.Login.Address, "https://")
	if name := h.dnsName(ctx); name != "" {
		r.Join = name + r.Join[strings.LastIndex(r.Join, ":"):]
	}
	r.Backup = s.Settings["backup"].text()
	if isNew := newFile || r.Backup != old.Settings["backup"].text(); isNew && r.Backup != "" {
		r.RecoveryFile = h.etc(recoveryName)
		h.noteMove(ctx, old.Settings["backup"].text(), r.Backup)
		if err := h.writeRecoveryFile(s, r.Login.Token); err != nil {
			return r, err
		}
	}
	return r, h.runClients(ctx)
}

// runClients starts the gateway and any agent beside a server.
func (h *host) runClients(ctx context.Context) error {
	if err := h.newHost().runOwn(ctx, RoleGateway); err != nil || !h.Has(RoleAgent) {
		return err
	}
	return h.newHost().runOwn(ctx, RoleAgent)
}

// planServer completes and checks h.doc as a server's document. It replaces an address that this host has lost.
func (h *host) planServer(ctx context.Context, o ServerOptions) error {
	d := h.doc
	if o.Region != "" && o.Region != d.Region {
		return fmt.Errorf("this server is in region %q, which cannot change", d.Region)
	}
	d.Role = RoleServer
	d.Cluster = "rxvision"
	old := d.Address
	if o.Address != "" || !bootstrap.IsOwnAddress(old) {
		d.Address = o.Address
	}
	if err := h.findAddress(ctx); err != nil {
		return errors.New("this host has no default route: choose its address with --advertise")
	}
	d.Address = h.address
	if !bootstrap.IsOwnAddress(d.Address) {
		return fmt.Errorf("--advertise %q: want an IP address of this host", d.Address)
	}

	if len(d.Servers) == 0 || slices.Equal(d.Servers, []string{old}) {
		d.Servers = []string{d.Address}
	}
	if len(o.Names) > 0 {
		d.Names = o.Names
	}
	d.GatewayNames = append([]string{d.Address}, d.Names...)
	d.Secrets = Secrets{
		CA: h.secretRef("ca.pem"), Server: h.secretRef("server.json"), Operator: h.secretRef(operatorFile),
		Agent: h.secretRef("agents.json"), Gateway: h.secretRef("gateway.json"),
	}
	d.Settings["gateway_url"] = one("https://" + net.JoinHostPort(d.Address, gatewayPort))
	_, err := h.encodeDocument(d)
	return err
}

// saveServer saves h.doc, and points this host's gateway and agent at that server.
func (h *host) saveServer() error {
	d := h.doc
	gateway, gatewayErr := h.ownDocument(RoleGateway)
	agent, agentErr := h.ownDocument(RoleAgent)
	if err := errors.Join(gatewayErr, agentErr); err != nil {
		return err
	}
	if err := os.MkdirAll(h.SecretsDir(), 0o700); err != nil {
		return err
	}
	if err := h.saveDocument(d); err != nil {
		return err
	}

	// An agent learns of a joining server by itself.
	own := withPort(d.Address, rpcPort)
	if agent != nil && !d.joins() && !slices.Contains(agent.Servers, own) {
		agent.Servers = append(agent.Servers, own)
		agent.Settings["discover"] = one(h.apiURL())
		if err := h.saveDocument(agent); err != nil {
			return err
		}
	}

	if gateway == nil {
		// The region may know a lost gateway at this address, whose name a new one cannot take.
		name := "gateway-" + dashed(d.Address) + "-" + strings.ToLower(rand.Text()[:4])
		gateway = &Document{
			Role: RoleGateway, Cluster: d.Cluster, Region: d.Region,
			Secrets: Secrets{CA: d.Secrets.CA, Gateway: d.Secrets.Gateway}, Settings: map[string]Value{"name": one(name)},
		}
	}
	if gateway.Address != d.Address {
		gateway.Address = d.Address
		gateway.Servers = []string{d.Address}
		gateway.Settings["discover"] = one(h.apiURL())
		gateway.Settings["grpc_addr"] = one(net.JoinHostPort(d.Address, grpcPort))
	}
	return h.saveDocument(gateway)
}

func (d *Document) blobs() string { return d.Settings["blobs"].text() }

// joins reports whether a server's document is from JoinServer.
func (d *Document) joins() bool { return d.Settings["bootstrap_expect"].text() == "0" }

// CheckBackup returns an error unless this host's server reports a complete backup without problems.
func (c Config) CheckBackup(ctx context.Context) error {
	h := c.newHost()
	if err := h.openServer(); err != nil {
		return err
	}
	keys, err := h.readKeys(ctx)
	if err != nil {
		return err
	}
	api, err := login.Login{Address: h.apiURL(), CA: keys.CA, Token: keys.RenewalToken}.Client()
	if err != nil {
		return err
	}
	status, err := recoveryStatus(ctx, api)
	switch {
	case err != nil:
		return err
	case len(status.Problems) > 0:
		return errors.New(strings.Join(status.Problems, "; "))
	case status.Shipper == "" || slices.Contains(status.Missing, recovery.NoSnapshot):
		return errors.New("it has no snapshot yet")
	}
	return nil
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

// IsMember reports whether this host's server belongs to its region, or is about to. A standby must join anew, and so
// must a server that another site has replaced.
func (c Config) IsMember() bool {
	h := c.newHost()
	if h.openServer() != nil {
		return c.Has(RoleServer) // Init reports a damaged document
	}
	replaced, _ := filepath.Glob(filepath.Join(h.serverDir(), "raft.old-*")) // the pattern is valid
	return h.hasState() || (h.doc.joins() && replaced == nil)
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
	d.Servers = serversAt(address, region)
	d.Address = cmp.Or(o.Address, d.Address)
	d.Secrets = Secrets{CA: h.secretRef("ca.pem"), Agent: h.secretRef("agent.token")}
	for name, value := range map[string]string{"name": o.Name, "node_pool": o.NodePool, "discover": address} {
		if value != "" {
			d.Settings[name] = one(value)
		}
	}

	if err := h.replaceSecret("ca.pem", region.CA); err != nil {
		return err
	}
	if err := h.replaceSecret("agent.token", token.Secret); err != nil {
		return err
	}
	if err := h.saveDocument(d); err != nil {
		return err
	}
	return h.runOwn(ctx, RoleAgent)
}

// serversAt returns the addresses of a region's servers. If the URL has a DNS name, they include that name, which an
// agent then follows to a new address.
func serversAt(address string, region *apitype.Region) []string {
	u, err := url.Parse(address)
	if err != nil || len(region.Servers) == 0 {
		return region.Servers
	}
	if net.ParseIP(u.Hostname()) != nil {
		return region.Servers
	}
	_, port, _ := net.SplitHostPort(region.Servers[0]) // the document's check reports a missing port
	return append(region.Servers, net.JoinHostPort(u.Hostname(), port))
}

// AgentToken returns the token with which this host has joined, and the URL that it used. The token still pins the CA
// after it has expired, which is enough for a node that has its certificate. The URL is "" if the host has not joined.
func (c Config) AgentToken() (t Token, address string) {
	h := c.newHost()
	d, docErr := h.ownDocument(RoleAgent)
	certs, caErr := pki.ReadCerts(h.caFile())
	secret, err := os.ReadFile(h.etc(secretDir, "agent.token"))
	if d == nil || errors.Join(docErr, caErr, err) != nil {
		return t, ""
	}
	return Token{Role: RoleAgent, Pin: login.Pin(certs[0]), Secret: string(secret)}, d.Settings["discover"].text()
}

func (h *host) replaceSecret(name, value string) error {
	path := h.etc(secretDir, name)
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	return pki.Replace(path, []byte(value), pki.ModeKey)
}

// discover describes the region that a token belongs to, if this host may take the roles in it.
func (h *host) discover(ctx context.Context, address string, token Token, roles ...string) (*apitype.Region, error) {
	if err := h.checkHost(roles...); err != nil {
		return nil, err
	}
	region, err := login.Discover(ctx, address, token.Pin)
	if err != nil {
		return nil, err
	}
	return region, h.checkSameRegion(region.CA)
}

// JoinServer adds a server and a gateway on this host to the region at a URL.
func JoinServer(ctx context.Context, cfg Config, address string, token Token, o ServerOptions) (r Result, err error) {
	h := cfg.newHost()
	region, err := h.discover(ctx, address, token, RoleServer, RoleGateway)
	switch {
	case err != nil:
		return r, err
	case !region.SharedStore:
		return r, errNoSharedStore("")
	case token.Role != RoleServer:
		return r, errors.New("this token is for agents: create one for a server with `rxvision server token`")
	}
	unlock, err := h.lock(ctx)
	if err != nil {
		return r, err
	}
	defer unlock()

	offer, spend, err := fetchOffer(ctx, login.Login{Address: address, CA: region.CA, Token: token.Secret}, token)
	if err != nil {
		return r, err
	}
	h.doc = &Document{Region: region.Name, Servers: region.Raft, Names: offer.Names, Settings: maps.Clone(offer.Settings)}
	h.doc.Settings["bootstrap_expect"] = one("0")
	if err := h.planServer(ctx, o); err != nil {
		return r, err
	}
	chosen, err := h.chosenSettings()
	if err != nil {
		return r, err
	}
	if err := h.checkShared(ctx, chosen, offer.Secrets); err != nil {
		return r, err
	}

	// The keys are on disk before the token is spent, and the document is written last.
	secrets := map[string][]byte{"server.json": []byte(offer.Keys)}
	maps.Copy(secrets, offer.Secrets)
	delete(secrets, "ca.pem") // an agent on this host needs it, even if the join fails
	if err := h.replaceSecret("ca.pem", region.CA); err != nil {
		return r, err
	}
	err = h.writeSecrets(nil, secrets)
	if err == nil {
		err = spend()
	}
	if err != nil {
		return r, errors.Join(err, h.writeSecrets(secrets, nil))
	}
	if err := h.writeSetup(ctx, &offer.setup); err != nil {
		return r, err
	}
	if err := h.saveServer(); err != nil {
		return r, err
	}

	if err := h.runOwn(ctx, RoleServer); err != nil {
		return r, err
	}
	r.Backup = chosen["backup"].text()
	if r.Login, err = h.OperatorLogin(ctx); err != nil {
		return r, err
	}
	err = h.retry(ctx, "join the other servers", func(ctx context.Context) error {
		region, err := login.Discover(ctx, r.Login.Address, token.Pin)
		if err == nil && len(region.Servers) < 2 {
			return errors.New("this server is not a member yet")
		}
		return err
	})
	if err != nil {
		return r, err
	}
	return r, h.runClients(ctx)
}

// runOwn runs a role's document in documentDir.
func (h *host) runOwn(ctx context.Context, role string) (err error) {
	if h.doc, err = h.ownDocument(role); h.doc != nil {
		err = errors.Join(err, h.checkDocument())
	}
	if err != nil {
		return fmt.Errorf("the boot document in %s is invalid:\n%w", h.documentFile(role), err)
	}
	if address := h.doc.Address; address != "" && !bootstrap.IsOwnAddress(address) {
		fix := "rxvision server init"
		if role == RoleAgent {
			fix = "rxvision agent join SERVER --advertise IP"
		}
		return fmt.Errorf("this host does not have the %s's address %s: run `%s`", role, address, fix)
	}

	h.byCommand = true
	if role == RoleServer {
		if h.files, err = h.installCopies(); err != nil {
			return err
		}
		h.files["setup_file"] = one(h.file(setupFile))
	}
	if h.Renew {
		return h.configure(ctx)
	}
	if role == RoleServer {
		if err := h.allowStorage(ctx); err != nil {
			return err
		}
	}
	if err := h.systemctl(ctx, "enable", "rxvision-first-boot.service"); err != nil {
		return err
	}
	return h.configure(ctx)
}

// maintain runs the documents in documentDir without an operator: at a boot, for a renewal, or for a received setup.
// A role that fails does not hold up the others.
func (h *host) maintain(ctx context.Context) error {
	h.Patience = time.Minute // an operator's command may be waiting for the lock, and systemd tries again
	unlock, err := h.lock(ctx)
	if err != nil {
		return err
	}
	defer unlock()

	var errs []error
	hasServer := h.openServer() == nil
	standby := hasServer && h.doc.standby()
	if hasServer && !standby {
		errs = append(errs, h.syncSetup(ctx))
	}
	for _, role := range []string{RoleServer, RoleGateway, RoleAgent} {
		if !h.Has(role) || (role == RoleGateway && standby) {
			continue
		}
		hasStarted := !h.Renew && exists(h.etc(role, appliedSettings))
		if hasStarted && h.systemctl(ctx, "is-enabled", "--quiet", "rxvision-"+role+".service") != nil {
			continue // an operator has disabled it
		}
		errs = append(errs, h.newHost().runOwn(ctx, role))
	}
	return errors.Join(errs...)
}

// syncSetup applies a received setup, and publishes the secrets that have changed on this host.
func (h *host) syncSetup(ctx context.Context) error {
	if h.Renew && h.hasReceived(ctx) {
		return nil // applying it needs a restart, and publishing would undo it
	}
	if err := h.adopt(ctx); err != nil {
		return err
	}
	_, err := h.publish(ctx, false)
	return err
}
