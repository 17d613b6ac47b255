package main

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/login"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/pki"
)

func newLogin() *cobra.Command {
	var caFile, pin, gateway, tokenFile, team string
	cmd := &cobra.Command{
		Use:   "login ADDRESS",
		Short: "Save a region's address, CA, gateway and token for later commands",
		Long: `Checks an ACL token, and saves it with the region's address, CA and gateway. The token comes from
--token-file, from NOMAD_TOKEN, or from a prompt. The command then prints what a browser, curl and
the openai package need.

Flags and the NOMAD_* variables still win. The saved token goes only to the saved server and gateway.`,
		Example: "  rxvision login 10.0.0.1 --ca-pin 5f1c…\n  rxvision login https://rxvision.example.com",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			var l login.Login
			if l.Address, err = login.URL(args[0]); err != nil {
				return err
			}
			if l.CA, err = findCA(cmd.Context(), l.Address, pin, cmp.Or(caFile, os.Getenv("NOMAD_CACERT"))); err != nil {
				return err
			}
			api, err := l.Client()
			if err != nil {
				return err
			}
			region, err := api.Region(cmd.Context())
			if err != nil {
				return fmt.Errorf("%w; for a region with its own CA, add --ca-pin or --ca-cert", err)
			}
			// The region's CA outlasts a change of names, and the gateway may need it even if the server does not.
			if !strings.Contains(l.CA, region.CA) {
				l.SystemCAs = l.CA == ""
				l.CA = region.CA + l.CA
			}
			if gateway = cmp.Or(gateway, region.Gateway); gateway != "" {
				if l.Gateway, err = login.URL(gateway); err != nil {
					return fmt.Errorf("--gateway-url: %w", err)
				}
			}

			needsToken := region.CA != ""
			if !needsToken && team != "" { // a server on loopback can have ACLs without TLS
				_, err := chooseTeam(cmd.Context(), l, team)
				needsToken = err != nil
			}
			if needsToken {
				if l.Token, err = readSecret(cmd, "ACL token", tokenFile, "NOMAD_TOKEN"); err != nil {
					return err
				}
				if err := checkToken(cmd.Context(), l); err != nil {
					return err
				}
			}
			if l.Team, err = chooseTeam(cmd.Context(), l, team); err != nil {
				return err
			}
			path, err := l.Save()
			if err != nil {
				return err
			}
			fmt.Fprintf(cmd.OutOrStdout(), "logged in to %s, gateway %s; saved in %s\n",
				l.Address, cmp.Or(l.Gateway, "unknown"), path)
			if l.Team != "" {
				fmt.Fprintf(cmd.OutOrStdout(), "your jobs and models go to namespace %s\n", l.Team)
			}
			return l.Export(cmd.Context(), cmd.OutOrStdout(), filepath.Dir(path), region.BrowserCA)
		},
	}
	f := cmd.Flags()
	f.StringVar(&pin, "ca-pin", "", `fingerprint of the region's CA, as "rxvision server init" prints it`)
	f.StringVar(&caFile, "ca-cert", "", "PEM file of the region's CA (default: $NOMAD_CACERT, then the system's CAs)")
	f.StringVar(&gateway, "gateway-url", "", "URL of the inference API (default: the one that the server names)")
	f.StringVar(&team, "team", "", `namespace for later commands (default: the token's only one, or else "default")`)
	f.StringVar(&tokenFile, "token-file", "", "file with the ACL token")
	return cmd
}

// findCA returns the PEM text of a region's CA, or "" for the system's CAs.
func findCA(ctx context.Context, address, pin, file string) (string, error) {
	if pin != "" {
		region, err := login.Discover(ctx, address, pin)
		if err != nil {
			return "", err
		}
		return region.CA, nil
	}
	if file == "" {
		return "", nil
	}
	text, err := certificatesIn(file)
	if err != nil {
		return "", fmt.Errorf("--ca-cert: %w", err)
	}
	return text, nil
}

func certificatesIn(file string) (string, error) {
	certs, err := pki.ReadCerts(file)
	var text strings.Builder
	for _, cert := range certs {
		text.Write(pki.EncodeChain([][]byte{cert.Raw}))
	}
	return text.String(), err
}

func checkToken(ctx context.Context, l login.Login) error {
	api, err := l.Client()
	if err != nil {
		return err
	}
	err = api.Call(ctx, http.MethodGet, []string{"acl", "token", "self"}, nil, nil, nil)
	if err != nil && cluster.CodeOf(err) != cluster.CodeInvalid { // invalid means that ACLs are off
		return fmt.Errorf("the token was not accepted: %w", err)
	}
	return nil
}

// chooseTeam checks that a login may use the given team. Without one, it returns the login's only namespace, or "".
func chooseTeam(ctx context.Context, l login.Login, team string) (string, error) {
	api, err := l.Client()
	if err != nil {
		return "", err
	}
	names, err := api.Namespaces(ctx)
	switch {
	case team == "" && len(names) == 1 && names[0] != cluster.DefaultNamespace:
		return names[0], nil
	case team == "" || slices.Contains(names, team):
		return team, nil
	case err != nil:
		return "", err
	}
	return "", fmt.Errorf("the token has no rights in team %q; its teams: %s", team, errtext.Names(names))
}

func newLogout() *cobra.Command {
	return &cobra.Command{
		Use: "logout", Short: `Delete what "rxvision login" has saved`, Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error { return login.Delete() },
	}
}

// readSecret returns a secret from a file, from a variable, or else from standard input. A terminal does not show it.
func readSecret(cmd *cobra.Command, what, file, variable string) (secret string, err error) {
	const maxBytes = 4096
	var text []byte
	switch {
	case file != "":
		text, err = os.ReadFile(file)
	case os.Getenv(variable) != "":
		text = []byte(os.Getenv(variable))
	case connect.IsInteractive(cmd):
		text, err = connect.AskSecret(cmd, what)
	default:
		text, _ = bufio.NewReader(io.LimitReader(cmd.InOrStdin(), maxBytes)).ReadBytes('\n') // the end is as good
	}
	if secret = strings.TrimSpace(string(text)); err == nil && secret == "" {
		err = fmt.Errorf("no %s: enter it at the prompt, or use --token-file or %s", what, variable)
	}
	return secret, err
}
