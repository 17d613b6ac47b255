package firstboot

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/scheduler/capacity"
)

// introduction is the value of the secrets "agent", "gateway" and "platform". The last has only a grant.
type introduction struct {
	Token    string    `json:"token"`
	ID       string    `json:"id"`
	Expires  time.Time `json:"expires"`
	HTTPS    string    `json:"https,omitempty"` // the gateways' certificate and key
	Platform grant     `json:"platform,omitzero"`
}

// parseIntroduction accepts what the servers write, and also a bare token.
func parseIntroduction(text string) introduction {
	var intro introduction
	if json.Unmarshal([]byte(text), &intro) != nil {
		return introduction{Token: strings.TrimSpace(text)}
	}
	return intro
}

// runClient configures an agent, a gateway or a platform host.
func (h *host) runClient(ctx context.Context) error {
	if err := h.retry(ctx, "fetch the "+h.doc.Role+"'s credentials", h.fetchCredentials); err != nil {
		return err
	}
	if err := h.startPlatform(ctx); err != nil || h.doc.Role == RolePlatform {
		return err
	}
	return h.startService(ctx, h.doc.Role, h.clientSettings())
}

func (h *host) fetchCredentials(ctx context.Context) error {
	ca, err := h.readSecret(ctx, h.doc.Secrets.CA)
	if err != nil {
		return err
	}
	if ca.Value == "" {
		return errEmpty(h.doc.Secrets.CA)
	}
	if _, err := pki.DecodeCerts("secret "+h.doc.Secrets.CA, []byte(ca.Value)); err != nil {
		return err
	}
	ref := h.doc.neededSecrets()[h.doc.Role]
	secret, err := h.readSecret(ctx, ref)
	if err != nil {
		return err
	}
	intro := parseIntroduction(secret.Value)
	if err := writeFile(h.caFile(), ca.Value, modePublic); err != nil {
		return err
	}
	if h.doc.Platform != nil && secret.Value != "" {
		if err := h.writeServices(intro.Platform, ca.Value); err != nil || h.doc.Role == RolePlatform {
			return err
		}
	}

	_, ownCertificate := h.doc.Settings["http_tls_cert"]
	needsHTTPS := h.doc.Role == RoleGateway && (!ownCertificate || h.Has(RoleServer))
	switch {
	case intro.Token == "":
		return errEmpty(ref)
	case !intro.Expires.IsZero() && intro.Expires.Before(h.now()):
		return fmt.Errorf("the introduction token in %s expired at %s: check rxvision-renew.service on the servers",
			ref, intro.Expires.Format(time.RFC3339))
	case needsHTTPS && intro.HTTPS == "":
		return fmt.Errorf("secret %s has no HTTPS certificate: set http_tls_cert and http_tls_key", ref)
	case needsHTTPS:
		err = writeFile(h.file("https.pem"), intro.HTTPS, modePrivate)
	}
	if err != nil {
		return err
	}
	return writeFile(h.file("intro.token"), intro.Token, modePrivate)
}

func (h *host) clientSettings() map[string]Value {
	s := map[string]Value{
		"region":           one(h.doc.Region),
		"data_dir":         one(h.dataDir()),
		"server":           list(h.doc.serverAddresses(rpcPort)),
		"tls_ca":           one(h.caFile()),
		"intro_token_file": one(h.file("intro.token")),
	}
	maps.Copy(s, h.platformSettings(h.doc.Role))
	// Hostnames repeat with addresses, and a new gateway cannot enroll under the name of an old one.
	if h.instance.ID != "" {
		s["name"] = one(h.instance.ID)
	}
	if h.doc.Role == RoleGateway {
		s["http_addr"] = one(net.JoinHostPort(h.address, gatewayPort))
		s["http_tls_cert"] = one(h.file("https.pem"))
		s["http_tls_key"] = one(h.file("https.pem"))
		if h.Has(RoleServer) {
			s["http_tls_fallback"] = one(h.file("https.pem"))
		}
		maps.Copy(s, h.doc.Settings)
		return s
	}
	s["datacenter"] = one(h.doc.Datacenter)
	if !h.byCommand || h.doc.Address != "" { // otherwise the agent finds its address at each start
		s["address"] = one(h.address)
	}
	meta := slices.Clone(h.doc.Settings["meta"].Items)
	if h.instance.ID != "" {
		s["spot_provider"] = one(h.Cloud.Name())
		meta = append(meta, capacity.MetaInstance+"="+h.instance.ID)
	}
	if h.doc.Group != "" {
		meta = append(meta, capacity.MetaGroup+"="+h.doc.Group)
	}
	maps.Copy(s, h.doc.Settings)
	s["meta"] = list(meta)
	return s
}
