//go:build !laptop

package main

import (
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/vault"
)

// addVaultAddressFlags adds the flags that locate Vault.
func addVaultAddressFlags(f *pflag.FlagSet, c *vault.Config) {
	f.StringVar(&c.Address, "vault-addr", "",
		`URL of Vault, or "none" to disable Vault (default: $VAULT_ADDR, or none)`)
	f.StringVar(&c.CAFile, "vault-ca", "", "CA certificate file for HTTPS to Vault (default: $VAULT_CACERT)")
	f.StringVar(&c.CertFile, "vault-cert", "", "client certificate file for Vault (default: $VAULT_CLIENT_CERT)")
	f.StringVar(&c.KeyFile, "vault-key", "", "private key file for --vault-cert (default: $VAULT_CLIENT_KEY)")
	f.StringVar(&c.ServerName, "vault-server-name", "",
		"name in Vault's certificate (default: $VAULT_TLS_SERVER_NAME, or the host of its address)")
}

// vaultFlags returns the flags for the use of Vault by tasks. The agent and dev commands share them.
func vaultFlags(c *vault.Config) *pflag.FlagSet {
	f := pflag.NewFlagSet("vault", pflag.ContinueOnError)
	addVaultAddressFlags(f, c)
	f.StringVar(&c.Namespace, "vault-namespace", "", "Vault namespace for tasks that name none (default: the root)")
	f.StringVar(&c.AuthPath, "vault-auth-path", vault.DefaultAuthPath, "mount path of Vault's JWT auth method")
	f.StringVar(&c.DefaultRole, "vault-default-role", "",
		"Vault role for tasks that name none (default: the auth method's default role)")
	f.DurationVar(&c.Refresh, "vault-refresh", vault.DefaultRefresh,
		"time between two reads of a key/value secret that templates use")
	f.BoolVar(&c.PrivateReads, "vault-private-reads", false,
		"read key/value secrets once per task instead of once per node, so that Vault's audit log shows every task")
	return f
}

// addProcessVaultFlags adds the flags with which a server or gateway uses Vault for itself.
func addProcessVaultFlags(f *pflag.FlagSet, v *bootstrap.VaultConfig) {
	addVaultAddressFlags(f, &v.Config)
	f.StringVar(&v.Namespace, "vault-namespace", "", "Vault namespace (default: $VAULT_NAMESPACE, or the root)")
	f.StringVar(&v.TokenFile, "vault-token-file", "",
		"file with this process's Vault token, which may be replaced at any time (default: the token in $VAULT_TOKEN)")
	f.DurationVar(&v.Refresh, "vault-refresh", v.Refresh,
		"time between checks for changed credentials and keys in Vault")
	f.StringVar(&v.PKI, "vault-pki", "",
		"mount path of the Vault PKI engine that signs this process's certificates; --tls-ca names its CA (default: none)")
	f.DurationVar(&v.TTL, "vault-pki-ttl", v.TTL,
		"lifetime of certificates from --vault-pki; they are renewed after a third of it")
	f.StringSliceVar(&v.Names, "vault-pki-name", nil,
		"additional DNS name or IP address in the certificate from --vault-pki; repeatable")
}
