package worker

import (
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/internal/pki"
)

// Identity names the certificate of a worker that an agent started, and the node whose agent may connect.
type Identity struct {
	CA, Cert, Key string // PEM files
	Node          string // node ID
}

// nodeGrace is how long a worker accepts its node's certificate after expiry. An agent cannot renew its certificate
// while the servers are down. Without the grace period, workers would then reject the agent's health checks, and the
// agent would consider them dead.
const nodeGrace = pki.ShortGrace

// Load reads the certificate. It returns the TLS configuration for Config.TLS, and the Material that the caller must
// run to pick up renewals. The registerer may be nil.
func (w Identity) Load(log *slog.Logger, reg prometheus.Registerer) (*pki.Material, *tls.Config, error) {
	if w.Node == "" {
		return nil, nil, errors.New("--tls-node is required: specify the node whose agent may connect")
	}
	m, err := pki.Load(pki.Config{
		CA: w.CA, Cert: w.Cert, Key: w.Key, Role: pki.RoleWorker, Use: "wire", Logger: log, Registerer: reg,
	})
	if err != nil {
		return nil, nil, err
	}
	return m, m.Server(w.callers()), nil
}

// callers returns the allowed peers: the region's gateways and the worker's own agent.
func (w Identity) callers() pki.Peers {
	return pki.Peers{
		Roles: []pki.Role{pki.RoleGateway, pki.RoleNode},
		Is: func(id pki.Identity) error {
			if id.Role == pki.RoleNode && id.Name != w.Node {
				return fmt.Errorf("the peer is %s, but this worker belongs to node %s", id, w.Node)
			}
			return nil
		},
		Grace: map[pki.Role]time.Duration{pki.RoleNode: nodeGrace},
	}
}
