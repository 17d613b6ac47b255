// Package connect holds the flags and conventions of the commands that call a server: its address, the credentials,
// --json, and the completion of names.
package connect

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
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cmd/internal/login"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/direct"
	"github.com/rxvision/rxvision/internal/pki"
)

var defaultTransport = direct.Transport()

// Flags are the flags shared by all commands that call the HTTP API.
type Flags struct {
	Address    string
	CA         string
	JSON       bool
	ServerName string // only some commands have a flag for it
}

// Add adds the flags that select the server, and --json.
func (c *Flags) Add(cmd *cobra.Command) {
	c.AddServer(cmd)
	cmd.Flags().BoolVar(&c.JSON, "json", false, "print the output as JSON")
}

// AddServer adds only the flags that select the server.
func (c *Flags) AddServer(cmd *cobra.Command) {
	cmd.Flags().StringVar(&c.Address, "address", "",
		"URL or HOST:PORT of the server's HTTP API (default: $NOMAD_ADDR, then the saved login, then http://"+
			local.DefaultHTTPAddr+")")
	cmd.Flags().StringVar(&c.CA, "ca-cert", "",
		"PEM file of the CA that signed the server's certificate (default: $NOMAD_CACERT, then the system's CAs)")
}

// Client returns a client with the token in $NOMAD_TOKEN, or else that of the saved login.
func (c *Flags) Client() (*client.Client, error) {
	return c.ClientWith(os.Getenv("NOMAD_TOKEN"))
}

// ClientIn returns a client for the namespace that a --namespace flag selects.
func (c *Flags) ClientIn(namespace string) (*client.Client, error) {
	api, err := c.Client()
	if err != nil {
		return nil, err
	}
	return api.InNamespace(c.Namespace(namespace)), nil
}

// ClientWith returns a client with the given token. If that is empty, it uses the saved login's.
func (c *Flags) ClientWith(token string) (*client.Client, error) {
	// A task has NOMAD_UNIX_ADDR, which names its API socket.
	address := cmp.Or(c.Address, os.Getenv("NOMAD_ADDR"), os.Getenv("NOMAD_UNIX_ADDR"))
	if path, ok := strings.CutPrefix(address, "unix://"); ok {
		return newClient("http://localhost", token, &http.Client{Transport: socketTransport(path)})
	}

	config, savedToken, err := CredentialsFor(c.Addr(), c.CA)
	if err != nil {
		return nil, err
	}
	token = cmp.Or(token, savedToken)
	if config == nil && c.ServerName != "" {
		config = new(tls.Config) // trusts the system's CAs
	}
	httpClient := &http.Client{Transport: defaultTransport}
	if config != nil {
		config.ServerName = c.ServerName
		httpClient = &http.Client{Transport: &http.Transport{
			TLSClientConfig: config, Proxy: direct.Prefer, ExpectContinueTimeout: time.Second,
			IdleConnTimeout: 10 * time.Second, // close first: HAProxy does so after 20 s, which can fail a write
		}}
	}
	return newClient(c.Addr(), token, httpClient)
}

// newClient returns a client that tells the user why an upload waits.
func newClient(address, token string, httpClient *http.Client) (*client.Client, error) {
	api, err := client.New(address, token, httpClient)
	if err != nil {
		return nil, err
	}
	return api.OnWait(func(waited time.Duration) {
		fmt.Fprintf(os.Stderr, "waiting for other uploads to finish (%s so far)\n", waited.Round(time.Second))
	}), nil
}

// Addr returns the URL of the server that the flags, the environment or the saved login select.
func (c *Flags) Addr() string {
	saved, _ := login.Load() // CredentialsFor reports the error
	return AddressURL(cmp.Or(c.Address, os.Getenv("NOMAD_ADDR"), saved.Address, local.DefaultHTTPAddr))
}

// CredentialsFor returns the TLS configuration for a server or gateway, and the token that is saved for it, if any.
func CredentialsFor(address, ca string) (config *tls.Config, token string, err error) {
	saved, err := login.Load()
	if err != nil {
		return nil, "", err
	}
	saved = saved.For(address)
	config, err = clientTLS(ca)
	return cmp.Or(config, saved.TLS()), saved.Token, err
}

// SavedGateway returns the gateway of a login, unless NOMAD_ADDR selects another region.
func SavedGateway(saved login.Login) string {
	return saved.For(AddressURL(cmp.Or(os.Getenv("NOMAD_ADDR"), saved.Address))).Gateway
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
	cas, err := pki.ReadCerts(ca)
	if err != nil {
		return nil, fmt.Errorf("--ca-cert: %w", err)
	}
	return pki.Trusting(cas...), nil
}

// ReadCertPool reads the certificates in a PEM file.
func ReadCertPool(path string) (*x509.CertPool, error) {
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

// AddressURL returns the URL that a value of --address stands for.
func AddressURL(address string) string {
	if _, _, err := net.SplitHostPort(address); err == nil && !strings.Contains(address, "://") {
		return "http://" + address
	}
	return address
}

// Print writes a command's result: v with --json, and a line of text otherwise.
func (c *Flags) Print(cmd *cobra.Command, v any, format string, args ...any) error {
	if !c.JSON {
		_, err := fmt.Fprintf(cmd.OutOrStdout(), format+"\n", args...)
		return err
	}
	if v == nil {
		v = struct{}{}
	}
	return cli.PrintJSON(cmd.OutOrStdout(), v)
}

// Progress returns where a command writes text for people. With --json, standard output holds only the result.
func (c *Flags) Progress(cmd *cobra.Command) io.Writer {
	if c.JSON {
		return cmd.ErrOrStderr()
	}
	return cmd.OutOrStdout()
}

// AddNamespace adds the flag --namespace to a command for jobs.
func AddNamespace(cmd *cobra.Command, namespace *string) {
	cmd.Flags().StringVar(namespace, "namespace", "",
		`namespace of the job (default: $NOMAD_NAMESPACE, then the login's team, then "default")`)
}

// Namespace returns the value of a --namespace flag, or else $NOMAD_NAMESPACE, or else the team of the saved login.
// All may be empty.
func (c *Flags) Namespace(flag string) string {
	saved, _ := login.Load() // CredentialsFor reports the error
	return cmp.Or(flag, os.Getenv("NOMAD_NAMESPACE"), saved.For(c.Addr()).Team)
}

// ModelNamespace is like Namespace. For a person in several teams, it prefers the team that a model is named after to
// that of the login.
func (c *Flags) ModelNamespace(ctx context.Context, flag, model string) string {
	namespace := c.Namespace(flag)
	fromLogin := namespace != "" && flag+os.Getenv("NOMAD_NAMESPACE") == ""
	if !fromLogin || strings.HasPrefix(model, namespace+"-") {
		return namespace
	}
	var teams []string
	if api, err := c.Client(); err == nil {
		teams, _ = api.Namespaces(ctx) // a later call reports the errors
	}
	for _, team := range teams {
		if strings.HasPrefix(model, team+"-") {
			return team
		}
	}
	return namespace
}

// Command adds the shared flags to a command, and makes it call run with a client.
func Command(cmd *cobra.Command, run func(c *Flags, api *client.Client, args []string) error) *cobra.Command {
	var c Flags
	c.Add(cmd)
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		api, err := c.Client()
		if err != nil {
			return err
		}
		return run(&c, api, args)
	}
	return cmd
}

// ClientForModel returns a client for the chosen namespace, or else for the one that owns the model.
func (c *Flags) ClientForModel(ctx context.Context, namespace, model string) (*client.Client, error) {
	api, err := c.ClientIn(c.ModelNamespace(ctx, namespace, model))
	if err != nil || c.Namespace(namespace) != "" {
		return api, err
	}
	if m, err := api.Model(ctx, model); err == nil { // a later call reports the error
		api = api.InNamespace(m.Namespace)
	}
	return api, nil
}

// OnModel returns a command's function that first reads the model in its first argument.
func (c *Flags) OnModel(
	run func(*cobra.Command, []string, *client.Client, *apitype.ModelInfo) error,
) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		api, err := c.Client()
		if err != nil {
			return err
		}
		m, err := api.Model(cmd.Context(), args[0])
		if err != nil {
			return err
		}
		return run(cmd, args, api, m)
	}
}
