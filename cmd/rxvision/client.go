package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/login"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/pki"
)

// clientFlags are the flags shared by all commands that call the HTTP API.
type clientFlags struct {
	address    string
	ca         string
	json       bool
	serverName string // only some commands have a flag for it
}

func (c *clientFlags) add(cmd *cobra.Command) {
	c.addServer(cmd)
	cmd.Flags().BoolVar(&c.json, "json", false, "print the output as JSON")
}

// addServer adds only the flags that select the server.
func (c *clientFlags) addServer(cmd *cobra.Command) {
	cmd.Flags().StringVar(&c.address, "address", "",
		"URL or HOST:PORT of the server's HTTP API (default: $NOMAD_ADDR, then the saved login, then http://"+
			local.DefaultHTTPAddr+")")
	cmd.Flags().StringVar(&c.ca, "ca-cert", "",
		"PEM file of the CA that signed the server's certificate (default: $NOMAD_CACERT, then the system's CAs)")
}

func (c *clientFlags) client() (*client.Client, error) {
	return c.clientWith(os.Getenv("NOMAD_TOKEN"))
}

// clientIn returns a client for the namespace that a --namespace flag selects.
func (c *clientFlags) clientIn(namespace string) (*client.Client, error) {
	api, err := c.client()
	if err != nil {
		return nil, err
	}
	return api.InNamespace(namespaceOr(namespace)), nil
}

func (c *clientFlags) clientWith(token string) (*client.Client, error) {
	// A task has NOMAD_UNIX_ADDR, which names its API socket.
	address := cmp.Or(c.address, os.Getenv("NOMAD_ADDR"), os.Getenv("NOMAD_UNIX_ADDR"))
	if path, ok := strings.CutPrefix(address, "unix://"); ok {
		return client.New("http://localhost", token, &http.Client{Transport: socketTransport(path)})
	}

	config, savedToken, err := credentialsFor(c.addr(), c.ca)
	if err != nil {
		return nil, err
	}
	token = cmp.Or(token, savedToken)
	var httpClient *http.Client
	if config != nil {
		config.ServerName = c.serverName
		httpClient = &http.Client{Transport: &http.Transport{
			TLSClientConfig: config, Proxy: http.ProxyFromEnvironment, ExpectContinueTimeout: time.Second,
		}}
	}
	return client.New(c.addr(), token, httpClient)
}

func (c *clientFlags) addr() string {
	saved, _ := login.Load() // credentialsFor reports the error
	return addressURL(cmp.Or(c.address, os.Getenv("NOMAD_ADDR"), saved.Address, local.DefaultHTTPAddr))
}

// credentialsFor returns the TLS configuration for a server or gateway, and the token that is saved for it, if any.
func credentialsFor(address, ca string) (config *tls.Config, token string, err error) {
	saved, err := login.Load()
	if err != nil {
		return nil, "", err
	}
	saved = saved.For(address)
	config, err = clientTLS(ca)
	return cmp.Or(config, saved.TLS()), saved.Token, err
}

// savedGateway returns the gateway of a login, unless NOMAD_ADDR selects another region.
func savedGateway(saved login.Login) string {
	return saved.For(addressURL(cmp.Or(os.Getenv("NOMAD_ADDR"), saved.Address))).Gateway
}

// socketTransport sends all requests to a Unix socket. It connects through the socket's directory, because a task's
// paths exceed the 107 bytes of a socket address.
func socketTransport(path string) *http.Transport {
	return &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		dir, err := os.Open(filepath.Dir(path))
		if err != nil {
			return nil, err
		}
		defer dir.Close()
		return new(net.Dialer).DialContext(ctx, "unix", fmt.Sprintf("/proc/self/fd/%d/%s", dir.Fd(), filepath.Base(path)))
	}}
}

// clientTLS returns a TLS configuration that trusts the CA in the given file, which defaults to $NOMAD_CACERT. If
// neither is set it returns nil, so that the system's CAs apply.
func clientTLS(ca string) (*tls.Config, error) {
	if ca = cmp.Or(ca, os.Getenv("NOMAD_CACERT")); ca == "" {
		return nil, nil
	}
	pool, err := readCertPool(ca)
	if err != nil {
		return nil, fmt.Errorf("--ca-cert: %w", err)
	}
	return &tls.Config{RootCAs: pool}, nil
}

// readCertPool reads the certificates in a PEM file.
func readCertPool(path string) (*x509.CertPool, error) {
	certs, err := pki.ReadCerts(path)
	if err != nil {
		return nil, err
	}
	pool := x509.NewCertPool()
	for _, cert := range certs {
		pool.AddCert(cert)
	}
	return pool, nil
}

// table prints a heading and rows in aligned columns. It escapes control characters in the cells.
func table(w io.Writer, heading string, rows [][]string) error {
	t := tabwriter.NewWriter(w, 0, 4, 2, ' ', 0)
	if _, err := fmt.Fprintln(t, strings.ReplaceAll(heading, "|", "\t")); err != nil {
		return err
	}
	for _, r := range rows {
		cells := make([]string, len(r))
		for i, cell := range r {
			cells[i] = cluster.Printable(cell)
		}
		if _, err := fmt.Fprintln(t, strings.Join(cells, "\t")); err != nil {
			return err
		}
	}
	return t.Flush()
}

func short(id string) string { return id[:min(8, len(id))] }

func timeText(nanos int64) string {
	if nanos == 0 {
		return "-"
	}
	return time.Unix(0, nanos).UTC().Format("2006-01-02 15:04:05")
}

// newBar returns a progress bar that counts bytes.
func newBar(w io.Writer, label string) *cli.Progress {
	return cli.NewProgress(w, label, cli.FormatBytes)
}

// shortSelf returns a short way to call this program.
func shortSelf() string {
	self, err := os.Executable()
	if err != nil || local.FindProgram("rxvision") == self {
		return "rxvision"
	}
	return shortPath(self)
}

// shortPath returns a path relative to the working directory, if it is inside that.
func shortPath(path string) string {
	if wd, err := os.Getwd(); err == nil {
		if rel, err := filepath.Rel(wd, path); err == nil && !strings.HasPrefix(rel, "..") {
			return rel
		}
	}
	return path
}

func dash(s string) string {
	if s == "" {
		return "-"
	}
	return s
}
