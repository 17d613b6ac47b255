package firstboot

import (
	"context"
	"crypto"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"regexp"
	"slices"

	"github.com/rxvision/rxvision/internal/pki"
)

// Platform describes the hosts that run monitoring, the log store, MLflow and Feast. Each site has one.
type Platform struct {
	Hosts         []PlatformHost `json:"hosts"`          // this site's is the first
	FeastProjects map[string]int `json:"feast_projects"` // the number of each project's Redis database

	// Only the platform host needs these.
	Backup     string `json:"backup"`
	DataBucket string `json:"data_bucket"`
	DataRegion string `json:"data_region"`
	AlertTopic string `json:"alert_topic"`
	RolePrefix string `json:"role_prefix"`
}

// PlatformHost is the platform host of one site.
type PlatformHost struct {
	Address string `json:"address"`
	Site    string `json:"site"`
}

const (
	maxSites       = 2 // each has a collector and a port on every host
	redisDatabases = 40
)

var (
	projectName = regexp.MustCompile(`^[a-z][a-z0-9_]*$`)
	// plainText needs no quoting in the files of platform.tmpl.
	plainText = regexp.MustCompile(`^\w[\w:/?&=.-]*$`)
)

func (d *Document) platformProblems() (errs []error) {
	p := d.Platform
	if p == nil {
		if d.Role == RolePlatform {
			errs = append(errs, errors.New("platform is required for role platform"))
		}
		return errs
	}

	if len(p.Hosts) == 0 || len(p.Hosts) > maxSites {
		errs = append(errs, fmt.Errorf("platform.hosts has %d entries: list one or two", len(p.Hosts)))
	}
	for _, h := range p.Hosts {
		if ip, err := netip.ParseAddr(h.Address); err != nil || !ip.Is4() || !plainText.MatchString(h.Site) {
			errs = append(errs, fmt.Errorf("platform.hosts: %q: want an IPv4 address and the name of a site", h))
		}
	}
	taken := map[int]bool{}
	for _, name := range slices.Sorted(maps.Keys(p.FeastProjects)) {
		db := p.FeastProjects[name]
		free := db >= 0 && db < redisDatabases && !taken[db]
		if !free || !projectName.MatchString(name) {
			errs = append(errs, fmt.Errorf("platform.feast_projects: %q = %d: want a name of lowercase letters, digits "+
				"and underscores, and a number of its own below %d", name, db, redisDatabases))
		}
		taken[db] = true
	}
	if d.Role != RolePlatform {
		return errs
	}

	if len(d.Settings) > 0 {
		errs = append(errs, errors.New("settings: the role platform has none"))
	}
	for _, field := range [][2]string{
		{"backup", p.Backup},
		{"data_bucket", p.DataBucket},
		{"data_region", p.DataRegion},
		{"alert_topic", p.AlertTopic},
		{"role_prefix", p.RolePrefix},
	} {
		if !plainText.MatchString(field[1]) {
			errs = append(errs, fmt.Errorf("platform.%s is %q: want a value without spaces or quotes", field[0], field[1]))
		}
	}
	return errs
}

// passwords lists what each role may know. The names are those of the platform's jobs in Vault.
var passwords = map[string][]string{
	RoleAgent:   {"logs-write"},
	RoleGateway: {"logs-write", "feast_reader-database", "feast_reader-redis"},
	RoleServer:  {"logs-write", "logs", "mlflow", "feast_reader-database"},
	RolePlatform: {
		"logs-write", "logs", "logs-store", "mlflow", "mlflow-database", "postgres",
		"feast-database", "feast-redis", "feast_reader-database", "feast_reader-redis",
	},
}

// A grant holds a role's credentials for the platform.
type grant struct {
	Certificate string            `json:"certificate"` // with its key
	Secrets     map[string]string `json:"secrets"`
}

// secretsOf derives a role's passwords from the root key, so all servers of all sites agree on them.
func (k *regionKeys) secretsOf(role string) map[string]string {
	secrets := map[string]string{}
	for _, name := range passwords[role] {
		mac := hmac.New(sha256.New, []byte(k.CAKey))
		mac.Write([]byte("rxvision password " + name + " " + k.PasswordSalt))
		secrets[name] = hex.EncodeToString(mac.Sum(nil))
	}
	if role == RolePlatform {
		secrets["backup-key"] = k.BackupKey
		secrets["metrics-token"] = k.MetricsToken
	}
	return secrets
}

// grantNames returns the names in a role's certificate. All hosts share the first, so no secret is sent to it.
func (h *host) grantNames(role string) pki.Names {
	names := []string{"metrics." + h.doc.Region + ".rxvision"}
	if role == RolePlatform {
		names = append(names, "rxvision-logs.service.consul") // logs-proxy.cfg verifies this name
		for _, p := range h.doc.Platform.Hosts {
			names = append(names, p.Address)
		}
	}
	return splitNames(names)
}

// renewGrant returns a role's grant. It keeps the old certificate unless that is due.
func (h *host) renewGrant(k *regionKeys, role, certificate string) (g grant, err error) {
	names := h.grantNames(role)
	if old := h.current(k.authority, []byte(certificate)); old == nil || !covers(old, names) {
		certificate, err = withNewKey(func(pub crypto.PublicKey) ([][]byte, error) {
			return k.authority.IssueHTTPS(names, pub, certificateLife, h.now())
		})
	}
	return grant{Certificate: certificate, Secrets: k.secretsOf(role)}, err
}

// publishGrants adds a current grant to the secret of each other role.
func (h *host) publishGrants(ctx context.Context, k *regionKeys) error {
	c, err := h.client(k.RenewalToken)
	if err != nil || isStandby(ctx, c) {
		return err
	}
	refs := h.doc.Secrets
	roles := map[string]string{refs.Agent: RoleAgent, refs.Gateway: RoleGateway, refs.Platform: RolePlatform}
	for _, ref := range refs.Pools {
		roles[ref] = RoleAgent
	}

	for ref, role := range roles {
		secret, err := h.readSecret(ctx, ref)
		if err != nil {
			return err
		}
		intro := parseIntroduction(secret.Value)
		old := intro.Platform
		if intro.Platform, err = h.renewGrant(k, role, old.Certificate); err != nil {
			return err
		}
		if old.Certificate == intro.Platform.Certificate && maps.Equal(old.Secrets, intro.Platform.Secrets) {
			continue
		}
		if err := h.writeJSON(ctx, ref, secret.Version, intro); err != nil {
			return err
		}
	}
	return nil
}

// writeServerGrant writes a server's own files for the platform.
func (h *host) writeServerGrant(k *regionKeys) error {
	if h.doc.Platform == nil {
		return nil
	}
	old, _ := os.ReadFile(h.etc("collector", "tls.pem")) // an unreadable certificate is replaced
	g, err := h.renewGrant(k, RoleServer, string(old))
	if err != nil {
		return err
	}
	return h.writeServices(g, k.CA)
}

// platformSettings returns the settings that connect a service of rxvision to the platform.
func (h *host) platformSettings(service string) map[string]Value {
	s := map[string]Value{}
	p := h.doc.Platform
	if p == nil {
		return s
	}
	serveMetrics := func(port string) {
		s["http_addr"] = one(withPort(h.address, port))
		s["http_tls_cert"] = one(h.etc(service, "metrics.pem"))
		s["http_tls_key"] = s["http_tls_cert"]
	}
	var stores []string
	for _, name := range slices.Sorted(maps.Keys(p.FeastProjects)) {
		stores = append(stores, h.file("feast-"+name+".yaml"))
	}

	switch service {
	case RoleAgent:
		serveMetrics("7656")
		s["spool_logs"] = one("true")
	case "autoscaler":
		serveMetrics("7657")
	case RoleGateway:
		s["feature_store"] = list(stores)
	case RoleServer:
		s["feature_store"] = list(stores)
		s["log_store"] = one("https://" + withPort(p.Hosts[0].Address, "7653"))
		s["log_store_ca"] = one(h.etc("ca.pem"))
		s["log_store_password_file"] = one(h.file("logs-password"))
		s["mlflow_url"] = one("https://" + withPort(p.Hosts[0].Address, "7655"))
		s["mlflow_ca"] = one(h.etc("ca.pem"))
		s["mlflow_password_file"] = one(h.file("mlflow-password"))
	}
	return s
}
