// Package tlscmd implements the commands that create certificates and keys: tls and keyring.
package tlscmd

import (
	"crypto"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/pki"
)

const (
	// Day is the unit of lifetimes in flags.
	Day = 24 * time.Hour
	// maxDays limits a certificate's lifetime, because TLS libraries reject dates far in the future.
	maxDays = 36500
)

// Default names of the files of the two CAs.
const (
	CAFile        = "ca.pem"
	CAKeyFile     = "ca-key.pem"
	NodeCAFile    = "node-ca.pem"
	NodeCAKeyFile = "node-ca-key.pem"
)

// New returns the command `rxvision tls`.
func New() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "tls",
		Short: "Create a region's CAs and certificates",
		Long: `Creates the certificates that servers, gateways and operators use to authenticate each other.

Nodes and workers do not need these commands. An agent enrolls with a token from
"rxvision node intro" and receives short-lived certificates from the servers.`,
		Example: `  rxvision tls ca create
  rxvision tls cert create -server -name s1 -additional-ip 10.0.0.1
  rxvision tls cert create -gateway -name g1 -additional-dns inference.example.com
  rxvision tls cert create -client -name alice`,
	}
	ca := &cobra.Command{Use: "ca", Short: "Manage the region's CA"}
	ca.AddCommand(newCACreate())
	node := &cobra.Command{Use: "node-ca", Short: "Manage the node CA"}
	node.AddCommand(newNodeCACreate())
	cert := &cobra.Command{Use: "cert", Short: "Manage server, gateway and operator certificates"}
	cert.AddCommand(newCertCreate())
	cmd.AddCommand(ca, node, cert)
	return cmd
}

// File is a file to create, with a description for the user.
type File struct {
	name        string
	content     []byte
	mode        os.FileMode
	description string
}

// NewFile returns a File. The name is relative to the directory of CreateAll.
func NewFile(name string, content []byte, mode os.FileMode, description string) File {
	return File{name, content, mode, description}
}

// CreateAll creates either all of the files or none, and prints their descriptions.
func CreateAll(out io.Writer, dir string, files ...File) error {
	var errs []error
	for _, f := range files {
		if path := filepath.Join(dir, f.name); pathExists(path) {
			errs = append(errs, fmt.Errorf("%s already exists: move it, or choose another directory with --dir", path))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return err
	}
	for i, f := range files {
		if err := pki.Create(filepath.Join(dir, f.name), f.content, f.mode); err != nil {
			for _, made := range files[:i] {
				err = errors.Join(err, os.Remove(filepath.Join(dir, made.name)))
			}
			return err
		}
	}
	for _, f := range files {
		if _, err := fmt.Fprintf(out, "==> Saved %s: %s\n", filepath.Join(dir, f.name), f.description); err != nil {
			return err
		}
	}
	return nil
}

func pathExists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}

func checkDays(days int) error {
	if days < 1 || days > maxDays {
		return fmt.Errorf("--days %d: expected 1 to %d", days, maxDays)
	}
	return nil
}

func newCACreate() *cobra.Command {
	var (
		days        int
		region, dir string
	)
	cmd := &cobra.Command{
		Use:   "create",
		Short: "Create a region's CA and node CA",
		Long: `Creates two CAs. Existing files are never overwritten.

The region's CA, ca.pem, signs server, gateway and operator certificates. Keep its key,
ca-key.pem, offline.

The node CA, node-ca.pem, is signed by the region's CA. It can sign only the short-lived
certificates of nodes, workers and enrolled gateways. Install it and its key, node-ca-key.pem,
on every server.`,
		Example: "  rxvision tls ca create\n  rxvision tls ca create -region eu -days 3650 -dir /etc/rxvision/tls",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			var regionErr error
			if err := pki.CheckRegion(region); err != nil {
				regionErr = fmt.Errorf("--region: %w", err)
			}
			if err := errors.Join(checkDays(days), regionErr); err != nil {
				return err
			}
			life := time.Duration(days) * Day
			now := time.Now()
			ca, err := pki.NewCA(region, life, now)
			if err != nil {
				return err
			}
			node, err := ca.NewNodeCA(life, now)
			if err != nil {
				return err
			}
			caKey, err1 := ca.KeyPEM()
			nodeKey, err2 := node.KeyPEM()
			if err := errors.Join(err1, err2); err != nil {
				return err
			}
			return CreateAll(cmd.OutOrStdout(), dir,
				File{
					CAKeyFile, caKey, pki.ModeKey,
					"the CA's private key; keep it offline, it is only needed to create certificates",
				},
				File{
					CAFile, ca.CertPEM(), pki.ModeCert,
					fmt.Sprintf("the CA of region %s; distribute it to all hosts, but not to browsers", region),
				},
				File{NodeCAKeyFile, nodeKey, pki.ModeKey, "the node CA's key; for servers only"},
				File{NodeCAFile, node.CertPEM(), pki.ModeCert, "the node CA; for servers"},
			)
		},
	}
	f := cmd.Flags()
	f.IntVar(&days, "days", 1825, "lifetime of both CAs, in days")
	f.StringVar(&region, "region", "global", "region that the CAs are valid for")
	f.StringVar(&dir, "dir", ".", "output directory")
	return cmd
}

// CAFlags specify the signing CA and the output directory.
type CAFlags struct{ cert, key, dir string }

func (c *CAFlags) add(cmd *cobra.Command) {
	c.AddInputs(cmd)
	cmd.Flags().StringVar(&c.dir, "dir", ".", "output directory")
}

// AddInputs adds the flags that name the files of an existing CA.
func (c *CAFlags) AddInputs(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringVar(&c.cert, "ca", CAFile, "PEM file of the region's CA")
	f.StringVar(&c.key, "key", CAKeyFile, "PEM file of the CA's private key")
}

// Load reads the CA. If it is missing, the error explains how to create one.
func (c *CAFlags) Load() (*pki.Authority, error) {
	ca, err := pki.LoadAuthority(c.cert, c.key)
	switch {
	case errors.Is(err, os.ErrNotExist):
		return nil, fmt.Errorf("%w\nCreate a CA with `rxvision tls ca create`, or specify its files with --ca and --key",
			err)
	case err != nil:
		return nil, err
	case ca.Node:
		return nil, fmt.Errorf("--ca %s is a node CA, which only servers use; specify the region's CA, ca.pem", c.cert)
	}
	return ca, nil
}

func newNodeCACreate() *cobra.Command {
	var (
		c    CAFlags
		days int
	)
	cmd := &cobra.Command{
		Use:   "create",
		Short: "Create a replacement node CA",
		Long: `Creates a node CA, signed by the region's CA, to replace one that is about to expire. Overwrite
the old files on every server; the servers load the new ones within seconds. Nodes, gateways
and workers switch over when they next renew their certificates.

Certificates signed by the old node CA remain valid. If the old key may be compromised, replace
the region's CA instead:

  1. Create a new CA in another directory.
  2. Distribute a ca.pem that contains both the old and the new CA certificate.
  3. Issue new server and operator certificates, and install the new node CA on the servers.
  4. Once all nodes and gateways have renewed, remove the old certificate from ca.pem.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			ca, err := c.Load()
			if err := errors.Join(checkDays(days), err); err != nil {
				return err
			}
			node, err := ca.NewNodeCA(time.Duration(days)*Day, time.Now())
			if err != nil {
				return err
			}
			key, err := node.KeyPEM()
			if err != nil {
				return err
			}
			return CreateAll(cmd.OutOrStdout(), c.dir,
				File{NodeCAKeyFile, key, pki.ModeKey, "the node CA's key; for servers only"},
				File{NodeCAFile, node.CertPEM(), pki.ModeCert, "the node CA; for servers"},
			)
		},
	}
	c.add(cmd)
	cmd.Flags().IntVar(&days, "days", 1825,
		"lifetime of the node CA, in days; limited by the lifetime of the region's CA")
	return cmd
}

func newCertCreate() *cobra.Command {
	var (
		c                       CAFlags
		server, gateway, client bool
		name                    string
		dns, ips                []string
		days                    int
	)
	cmd := &cobra.Command{
		Use:   "create",
		Short: "Create a certificate for a server, gateway or operator",
		Long: `Creates a certificate signed by the region's CA and writes NAME.pem and NAME-key.pem.
Choose one type:

  --server   For a server. HTTPS clients such as the nomad CLI (NOMAD_CACERT=ca.pem) can
             connect to localhost, 127.0.0.1, ::1 or server.REGION.rxvision. Add other
             names and addresses with --additional-dns and --additional-ip.
  --gateway  For a gateway that serves HTTPS or does not enroll with a token.
  --client   For an operator, if servers require HTTPS client certificates
             (NOMAD_CLIENT_CERT, NOMAD_CLIENT_KEY).

Agents obtain their certificates by enrolling; see "rxvision node intro".`,
		Example: `  rxvision tls cert create -server -name s1 -additional-dns s1.example.com -additional-ip 10.0.0.1
  rxvision tls cert create -client -name alice -days 30`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			role, err := chosenRole(server, gateway, client)
			errs := []error{err, checkDays(days)}
			if role == pki.RoleOperator && len(dns)+len(ips) > 0 {
				errs = append(errs,
					errors.New("--additional-dns and --additional-ip apply only to certificates that serve HTTPS (--server and "+
						"--gateway)"))
			}
			addresses, err := parseIPs(ips)
			errs = append(errs, err, checkDNS(dns))
			if name == "" {
				errs = append(errs, errors.New("--name is required: specify the name of the server, gateway or operator"))
			}
			ca, err := c.Load()
			errs = append(errs, err)
			id := pki.Identity{Role: role, Name: name}
			if ca != nil {
				id.Region = ca.Region
				if role != "" && name != "" {
					errs = append(errs, id.Check())
				}
			}
			if err := errors.Join(errs...); err != nil {
				return err
			}
			names := pki.Names{DNS: dns, IPs: addresses}
			if role == pki.RoleServer {
				names = pki.ServerNames(ca.Region, dns, addresses)
			}
			key, err := pki.NewKey()
			if err != nil {
				return err
			}
			chain, err := issue(ca, id, names, key.Public(), time.Duration(days)*Day)
			if err != nil {
				return err
			}
			text, err := pki.EncodeKey(key)
			if err != nil {
				return err
			}
			return CreateAll(cmd.OutOrStdout(), c.dir,
				File{name + "-key.pem", text, pki.ModeKey, "the private key; keep it secret"},
				File{name + ".pem", pki.EncodeChain(chain), pki.ModeCert, "the certificate of " + id.String()},
			)
		},
	}
	c.add(cmd)
	f := cmd.Flags()
	f.BoolVar(&server, "server", false, "create a server certificate")
	f.BoolVar(&gateway, "gateway", false, "create a gateway certificate")
	f.BoolVar(&client, "client", false, "create a client certificate for an operator")
	for _, role := range []string{"server", "gateway", "client"} {
		_ = f.SetAnnotation(role, cli.NotFromEnv, []string{}) // cannot fail: the flag exists
	}
	f.StringVar(&name, "name", "", "name of the server, gateway or operator; also used for the file names")
	f.StringSliceVar(&dns, "additional-dns", nil, "additional DNS name that HTTPS clients connect to; repeatable")
	f.StringSliceVar(&ips, "additional-ip", nil, "additional IP address that HTTPS clients connect to; repeatable")
	f.IntVar(&days, "days", 365, "lifetime of the certificate, in days; limited by the lifetime of the CA")
	return cmd
}

// issue signs the contents of a certificate's file: the identity and, if it has names, what browsers need.
func issue(
	ca *pki.Authority, id pki.Identity, names pki.Names, pub crypto.PublicKey, life time.Duration,
) ([][]byte, error) {
	now := time.Now()
	chain, err := ca.Issue(id, names, pub, life, now)
	if err != nil || len(names.DNS)+len(names.IPs) == 0 {
		return chain, err
	}
	// The names stay together, because a load balancer may verify a name without asking for it.
	if chain, err = ca.AppendHTTPS(chain, now, names); err != nil || id.Role != pki.RoleServer {
		return chain, err
	}
	browserCA, err := ca.BrowserCA(names)
	return append(chain, browserCA), err
}

func chosenRole(server, gateway, client bool) (role pki.Role, err error) {
	chosen := 0
	for r, is := range map[pki.Role]bool{pki.RoleServer: server, pki.RoleGateway: gateway, pki.RoleOperator: client} {
		if is {
			role = r
			chosen++
		}
	}
	if chosen != 1 {
		return "", errors.New("specify exactly one of --server, --gateway and --client; " +
			"agents instead enroll with a token from `rxvision node intro`")
	}
	return role, nil
}

func parseIPs(texts []string) (ips []net.IP, err error) {
	var errs []error
	for _, s := range texts {
		ip := net.ParseIP(s)
		if ip == nil {
			errs = append(errs, fmt.Errorf("--additional-ip %q is not an IP address", s))
		}
		ips = append(ips, ip)
	}
	return ips, errors.Join(errs...)
}

func checkDNS(names []string) error {
	var errs []error
	for _, n := range names {
		if !pki.IsDNSName(n) {
			errs = append(errs, fmt.Errorf("--additional-dns %q is not a DNS name; for IP addresses use --additional-ip", n))
		}
	}
	return errors.Join(errs...)
}
