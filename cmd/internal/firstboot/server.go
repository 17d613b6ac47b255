package firstboot

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/scheduler/capacity"
)

// The ACL policies for creating introduction tokens and for Prometheus. Each token is named after its policy.
const (
	renewalName   = "rxvision-renewal"
	renewalPolicy = `operator { policy = "write" }`
	metricsName   = "rxvision-metrics"
	metricsPolicy = `operator { policy = "read" }`
)

const (
	introLife  = time.Duration(cluster.MaxIntroTTL)
	apiTimeout = 30 * time.Second
)

// runServer configures a server, and does whatever is left of creating the region.
func (h *host) runServer(ctx context.Context) error {
	getKeys := h.ensureKeys
	creates := !h.doc.standby() && !h.Renew
	if !creates {
		getKeys = h.readKeys
	}
	var keys *regionKeys
	err := h.retry(ctx, "get the region's keys", func(ctx context.Context) (err error) {
		if keys, err = getKeys(ctx); err != nil {
			return err
		}
		return h.writeKeys(keys)
	})
	if err != nil {
		return err
	}
	secure := pki.Trusting(keys.authority.Cert)
	secure.Time = h.now
	h.http = &http.Client{Transport: &http.Transport{TLSClientConfig: secure}, Timeout: apiTimeout}
	defer h.http.CloseIdleConnections()
	if err := h.startService(ctx, RoleServer, h.serverSettings()); err != nil {
		return err
	}
	if !h.Renew { // the server has its new settings, so the next server may restart
		if err := os.RemoveAll(h.file(pendingFile)); err != nil {
			return err
		}
	}
	if err := h.startPlatform(ctx); err != nil {
		return err
	}
	if h.snapshot != "" {
		if err := h.restoreSnapshot(ctx); err != nil {
			return err
		}
	}
	if keys, err = h.awaitTokens(ctx, keys, creates); err != nil {
		return err
	}
	// A standby may not answer until the backup exists, so only renewals ask whether it has been promoted.
	if creates || h.Renew {
		for _, s := range h.doc.introSecrets() {
			if err := h.renewIntroduction(ctx, keys, s); err != nil {
				return err
			}
		}
		if h.doc.Platform != nil {
			publish := func(ctx context.Context) error { return h.publishGrants(ctx, keys) }
			if err := h.retry(ctx, "publish the platform's credentials", publish); err != nil {
				return err
			}
		}
	}
	tokenFile := h.etc("autoscaler", "token")
	err = h.retry(ctx, "write the node autoscaler's token", func(context.Context) error {
		return writeFile(tokenFile, keys.AutoscalerToken, modePrivate)
	})
	if err != nil || h.instance.ID == "" {
		return err
	}
	settings := h.platformSettings("autoscaler")
	maps.Copy(settings, map[string]Value{
		"cloud": one(h.Cloud.Name()), "cluster": one(h.doc.Cluster),
		"address": one(h.apiURL()), "ca_cert": one(h.caFile()), "token_file": one(tokenFile),
	})
	return h.startService(ctx, "autoscaler", settings)
}

func (h *host) serverSettings() map[string]Value {
	s := map[string]Value{
		"name":             one("server-" + dashed(h.address)),
		"region":           one(h.doc.Region),
		"datacenter":       one(h.doc.Datacenter),
		"data_dir":         one(h.dataDir()),
		"http_addr":        one(net.JoinHostPort(h.address, httpPort)),
		"rpc_addr":         one(net.JoinHostPort(h.address, rpcPort)),
		"raft_addr":        one(net.JoinHostPort(h.address, raftPort)),
		"bootstrap_expect": one(strconv.Itoa(h.doc.expectedServers())),
		"tls_ca":           one(h.caFile()),
		"tls_cert":         one(h.file("server.pem")),
		"tls_key":          one(h.file("server.pem")),
		"node_ca_cert":     one(h.file("node-ca.pem")),
		"node_ca_key":      one(h.file("node-ca.pem")),
		"keyring_key_file": one(h.file("keyring.key")),
		"backup_key_file":  one(h.file("backup.key")),
	}
	if h.doc.expectedServers() > 1 || h.doc.Settings["bootstrap_expect"].Items != nil {
		s["retry_join"] = list(h.doc.serverAddresses(raftPort))
	}
	// Servers that find each other in Consul must be listed there.
	if h.doc.usesConsul() {
		s["consul_register"] = one("true")
	}
	maps.Copy(s, h.platformSettings(RoleServer))
	maps.Copy(s, h.files)
	maps.Copy(s, h.doc.Settings)
	return s
}

func dashed(address string) string { return strings.NewReplacer(".", "-", ":", "-").Replace(address) }

func (h *host) serverSetting(name string) string {
	return strings.Join(h.serverSettings()[name].Items, "")
}

// apiURL returns the URL of this server's API.
func (h *host) apiURL() string {
	addr := h.serverSetting("http_addr")
	if ip, port, err := net.SplitHostPort(addr); err == nil && (ip == "" || net.ParseIP(ip).IsUnspecified()) {
		addr = net.JoinHostPort(h.address, port)
	}
	return "https://" + addr
}

// client returns a client for this server's API.
func (h *host) client(token string) (*client.Client, error) {
	return client.New(h.apiURL(), token, h.http)
}

func hasCode(err error, code cluster.Code) bool { return errors.Is(err, &cluster.Error{Code: code}) }

// awaitTokens returns the final version of the keys. If bootstrap is set, this server helps to create it.
func (h *host) awaitTokens(ctx context.Context, first *regionKeys, bootstrap bool) (keys *regionKeys, err error) {
	if first.Operator == nil {
		return first, nil
	}
	proposal := *first
	proposal.Operator = nil
	err = h.retry(ctx, "set up access control", func(ctx context.Context) (err error) {
		if keys, err = h.readKeys(ctx); err != nil || keys.Operator == nil {
			return err
		}
		if !bootstrap {
			return errors.New("the servers that create the region have not finished")
		}
		if err := h.createTokens(ctx, first, &proposal); err != nil {
			return err
		}
		keys = &proposal
		return h.writeJSON(ctx, h.doc.Secrets.Server, first.version, keys)
	})
	if err == nil && bootstrap {
		if err := h.deleteUnusedTokens(ctx, first.Operator.Token, keys); err != nil {
			h.Logger.Warn(`unused tokens may remain; see "nomad acl token list"`, "error", err)
		}
	}
	return keys, err
}

type aclToken struct {
	AccessorID string `json:",omitempty"`
	SecretID   string `json:",omitempty"`
	Name, Type string
	Policies   []string
}

// bootstrapACL makes a secret the region's first token, unless the region has one.
func bootstrapACL(ctx context.Context, anonymous *client.Client, secret string) error {
	request := map[string]string{"BootstrapSecret": secret}
	err := anonymous.Call(ctx, http.MethodPut, []string{"acl", "bootstrap"}, nil, request, nil)
	if hasCode(err, cluster.CodeInvalid) {
		return nil
	}
	return err
}

// createTokens bootstraps access control with the stored token, and creates the tokens that the proposal lacks.
func (h *host) createTokens(ctx context.Context, keys, proposal *regionKeys) error {
	anonymous, err := h.client("")
	if err != nil {
		return err
	}
	if err := bootstrapACL(ctx, anonymous, keys.Operator.Token); err != nil {
		return err
	}
	operator, err := h.client(keys.Operator.Token)
	if err != nil {
		return err
	}
	putPolicy := func(name, rules string) error {
		policy := map[string]string{"Name": name, "Description": "Used by rxvision first-boot", "Rules": rules}
		return operator.Call(ctx, http.MethodPut, []string{"acl", "policy", name}, nil, policy, nil)
	}
	err = putPolicy(renewalName, renewalPolicy)
	if hasCode(err, cluster.CodeForbidden) {
		return fmt.Errorf("access control was bootstrapped with another token, or the data is of another region: %w", err)
	} else if err != nil {
		return err
	}
	if err := capacity.SetUp(ctx, operator); err != nil {
		return err
	}
	create := func(name string, secret *string) error {
		if *secret != "" {
			return nil
		}
		token := aclToken{Name: name, Type: "client", Policies: []string{name}}
		err := operator.Call(ctx, http.MethodPut, []string{"acl", "token"}, nil, token, &token)
		*secret = token.SecretID
		return err
	}
	if h.doc.Platform != nil {
		if err := putPolicy(metricsName, metricsPolicy); err != nil {
			return err
		}
		if err := create(metricsName, &proposal.MetricsToken); err != nil {
			return err
		}
	}
	if err := create(capacity.ACLPolicyName, &proposal.AutoscalerToken); err != nil {
		return err
	}
	return create(renewalName, &proposal.RenewalToken)
}

// deleteUnusedTokens deletes the tokens of servers that lost the race or crashed. The keys must be final.
func (h *host) deleteUnusedTokens(ctx context.Context, operatorToken string, keys *regionKeys) error {
	stored := map[string]string{} // accessors by name
	for _, secret := range []string{keys.AutoscalerToken, keys.RenewalToken, keys.MetricsToken} {
		if secret == "" {
			continue
		}
		var self aclToken
		c, err := h.client(secret)
		if err == nil {
			err = c.Call(ctx, http.MethodGet, []string{"acl", "token", "self"}, nil, nil, &self)
		}
		if err != nil {
			return err
		}
		stored[self.Name] = self.AccessorID
	}
	operator, err := h.client(operatorToken)
	if err != nil {
		return err
	}
	var tokens []aclToken
	if err := operator.Call(ctx, http.MethodGet, []string{"acl", "tokens"}, nil, nil, &tokens); err != nil {
		return err
	}
	var errs []error
	for _, t := range tokens {
		if keep, ours := stored[t.Name]; ours && t.AccessorID != keep {
			err := operator.Call(ctx, http.MethodDelete, []string{"acl", "token", t.AccessorID}, nil, nil, nil)
			if !hasCode(err, cluster.CodeNotFound) { // another server may be faster
				errs = append(errs, err)
			}
		}
	}
	return errors.Join(errs...)
}

// An introSecret is a secret that holds the introduction token for gateways, or for the nodes of one pool.
type introSecret struct{ role, pool, ref string }

func (d *Document) introSecrets() []introSecret {
	secrets := []introSecret{
		{cluster.RoleNode, cluster.DefaultNodePool, d.Secrets.Agent}, {cluster.RoleGateway, "", d.Secrets.Gateway},
	}
	for _, pool := range slices.Sorted(maps.Keys(d.Secrets.Pools)) {
		secrets = append(secrets, introSecret{cluster.RoleNode, pool, d.Secrets.Pools[pool]})
	}
	return secrets
}

// renewIntroduction makes sure that a secret holds an introduction token that the region knows and that is not due.
// A replaced token stays valid, because a host may just have read it.
func (h *host) renewIntroduction(ctx context.Context, keys *regionKeys, s introSecret) error {
	c, err := h.client(keys.RenewalToken)
	if err != nil {
		return err
	}
	var proposal, stored introduction // the proposal outlives an attempt, so that failed writes do not pile up tokens
	err = h.retry(ctx, "publish the "+s.role+" introduction token", func(ctx context.Context) error {
		if isStandby(ctx, c) {
			stored = proposal
			return nil
		}
		secret, err := h.readSecret(ctx, s.ref)
		if err != nil {
			return err
		}
		tokens, err := c.IntroTokens(ctx)
		if hasCode(err, cluster.CodeForbidden) {
			return fmt.Errorf("the region rejects the token %s; if it lost its data, restore it: %w", renewalName, err)
		} else if err != nil {
			return err
		}
		if stored = parseIntroduction(secret.Value); h.usable(stored, s, tokens, keys.authority) {
			return nil
		}
		if !h.usable(proposal, s, tokens, keys.authority) {
			if proposal, err = h.newIntroduction(ctx, c, s, keys.authority); err != nil {
				return err
			}
		}
		proposal.Platform = stored.Platform
		stored = proposal
		return h.writeJSON(ctx, s.ref, secret.Version, proposal)
	})
	if err == nil && proposal.ID != "" && proposal.ID != stored.ID {
		if err := c.DeleteIntroToken(ctx, proposal.ID); err != nil {
			h.Logger.Warn("an unused introduction token remains until it expires", "id", proposal.ID, "error", err)
		}
	}
	return err
}

// isStandby reports whether the server is known to follow another site. The route fails on a server without a backup.
func isStandby(ctx context.Context, c *client.Client) bool {
	status, err := recoveryStatus(ctx, c)
	return err == nil && status.Standby
}

// usable reports whether intro needs no renewal.
func (h *host) usable(intro introduction, s introSecret, known []*apitype.IntroToken, ca *pki.Authority) bool {
	if s.role == cluster.RoleGateway {
		if cert := h.current(ca, []byte(intro.HTTPS)); cert == nil || !covers(cert, h.gatewayNames()) {
			return false
		}
	}
	for _, t := range known {
		if t.ID == intro.ID && t.NodePool == s.pool {
			return h.now().Before(time.Unix(0, t.CreateTime).Add(time.Duration(renewAt * float64(introLife))))
		}
	}
	return false
}

func (h *host) gatewayNames() pki.Names {
	names := append([]string{"gateway." + h.doc.Region + ".rxvision"}, h.doc.GatewayNames...)
	if h.Has(RoleGateway) {
		names = append(names, hostNames()...)
	}
	return splitNames(names)
}

func (h *host) newIntroduction(
	ctx context.Context, c *client.Client, s introSecret, ca *pki.Authority,
) (intro introduction, err error) {
	if s.role == cluster.RoleGateway {
		intro.HTTPS, err = withNewKey(func(pub crypto.PublicKey) ([][]byte, error) {
			chain, err := ca.IssueHTTPS(h.gatewayNames(), pub, certificateLife, h.now())
			if err != nil || !h.Has(RoleGateway) { // the shared certificate of a cloud's gateways has no host's name
				return chain, err
			}
			return ca.AppendHTTPS(chain, h.now(), h.gatewayNames().Split()...)
		})
		if err != nil {
			return intro, err
		}
	}
	unlimited := 0
	t, err := c.CreateIntroToken(ctx, &apitype.IntroRequest{
		Role: s.role, NodePool: s.pool, TTL: introLife.String(), Uses: &unlimited,
	})
	if err != nil {
		return intro, err
	}
	intro.Token = t.Secret
	intro.ID = t.ID
	intro.Expires = time.Unix(0, t.ExpiresTime).UTC()
	return intro, nil
}
