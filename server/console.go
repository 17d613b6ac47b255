package server

import (
	"errors"
	"net"
	"net/http"
	"net/url"

	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/server/api/consoleapi"
)

// gatewayURL parses GatewayURL. It returns nil if that is empty.
func (c *Config) gatewayURL() (*url.URL, error) {
	if c.GatewayURL == "" {
		return nil, nil
	}
	u, err := url.Parse(c.GatewayURL)
	if err == nil && u.Host != "" && u.User == nil && u.RawQuery == "" {
		loopback := u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback()
		if u.Scheme == "https" || u.Scheme == "http" && loopback {
			return u, nil
		}
	}
	return nil, errors.New("--gateway-url: want a URL such as https://models.example.com:8443; " +
		"it receives users' tokens, so http is accepted only for a loopback address")
}

// gatewayTransport trusts the system's CAs and the region's. Requests are rare, so it keeps no connections.
func (c *Config) gatewayTransport() http.RoundTripper {
	cas, _ := pki.ReadCerts(c.TLS.CA) // there is none in dev mode
	return &http.Transport{TLSClientConfig: pki.TrustingSystemAnd(cas...), DisableKeepAlives: true}
}

// readCA returns the certificates in the CA's file, and nothing else that the file may hold, with the browser CA.
func (k *certificates) readCA() (ca, browserCA string, err error) {
	certs, err := pki.ReadCerts(k.material.CAFile())
	var chain [][]byte
	for _, cert := range certs {
		chain = append(chain, cert.Raw)
	}
	return string(pki.EncodeChain(chain)), k.material.BrowserCA(), err
}

// consoleConfig connects the console to the other parts. It ignores errors in settings, which Check has rejected.
func (a *active) consoleConfig() consoleapi.Config {
	c := a.conf
	conf := consoleapi.Config{Utilization: a.nodes.Utilization, Samples: a.nodes.Traffic}
	if conf.Gateway, _ = c.gatewayURL(); conf.Gateway != nil {
		conf.GatewayTransport = c.gatewayTransport()
	}
	conf.History = a.prometheus.Range
	conf.HasPrometheus = a.hasPrometheus
	conf.MLflowPort = func() (port string) {
		if a.mlflow.Enabled() {
			_, port, _ = net.SplitHostPort(c.mlflowAddress())
		}
		return port
	}
	conf.BackupProblems = a.storageProblems
	return conf
}
