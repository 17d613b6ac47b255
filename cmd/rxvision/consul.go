//go:build !laptop

package main

import (
	"path/filepath"

	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/consul"
)

// consulAddressFlags returns the flags that locate the local Consul agent.
func consulAddressFlags(c *consul.Config) *pflag.FlagSet {
	f := pflag.NewFlagSet("consul", pflag.ContinueOnError)
	f.StringVar(&c.Address, "consul-addr", "",
		`address of the local Consul agent, as host:port or a URL, or "none" to disable Consul `+
			"(default: $CONSUL_HTTP_ADDR or 127.0.0.1:8500)")
	f.StringVar(&c.TokenFile, "consul-token-file", "",
		"file with the ACL token for Consul (default: $CONSUL_HTTP_TOKEN_FILE, or the token in $CONSUL_HTTP_TOKEN)")
	f.StringVar(&c.CAFile, "consul-ca", "", "CA certificate file for HTTPS to Consul (default: $CONSUL_CACERT)")
	f.StringVar(&c.CertFile, "consul-cert", "", "client certificate file for Consul (default: $CONSUL_CLIENT_CERT)")
	f.StringVar(&c.KeyFile, "consul-key", "", "private key file for --consul-cert (default: $CONSUL_CLIENT_KEY)")
	f.StringVar(&c.ServerName, "consul-server-name", "",
		"name in the Consul agent's certificate (default: $CONSUL_TLS_SERVER_NAME, or the host of its address)")
	return f
}

// addConsulRegisterFlags adds the flags with which a process registers itself. The subject appears in the help.
func addConsulRegisterFlags(f *pflag.FlagSet, c *bootstrap.Consul, subject string) {
	f.BoolVar(&c.Register, "consul-register", false, "register "+subject+" in Consul")
	f.StringVar(&c.Service, "consul-service", c.Service, "service name for --consul-register")
	f.StringSliceVar(&c.Tags, "consul-tag", nil, "additional tag for --consul-register; repeatable")
}

// consulFlags returns consulAddressFlags and the flags for jobs that use Consul. The agent and dev commands share them.
func consulFlags(c *consul.Config) *pflag.FlagSet {
	f := consulAddressFlags(c)
	f.StringVar(&c.TemplateTokenFile, "consul-template-token-file", "",
		"file with the Consul ACL token for the reads of templates (default: the agent's own token)")
	f.StringVar(&c.AuthMethod, "consul-auth-method", consul.DefaultAuthMethod,
		"JWT auth method with which workload identities log in to Consul")
	f.DurationVar(&c.CheckTTL, "consul-check-ttl", consul.DefaultCheckTTL,
		"how long Consul trusts a check result; checks turn critical if the rxvision agent is down for longer")
	return f
}

// changedArgs returns the settings that f has parsed as command-line arguments for the agent. It first makes the given
// file paths absolute, because the agent runs in a different working directory.
func changedArgs(f *pflag.FlagSet, paths ...*string) (args []string, err error) {
	for _, path := range paths {
		if *path == "" {
			continue
		}
		if *path, err = filepath.Abs(*path); err != nil {
			return nil, err
		}
	}
	f.VisitAll(func(flag *pflag.Flag) {
		if value := flag.Value.String(); value != flag.DefValue {
			args = append(args, "--"+flag.Name+"="+value)
		}
	})
	return args, nil
}
