# The policy of servers. setup.sh replaces the region "global" with RXVISION_REGION.

# The root certificate, for --tls-ca.
path "rxvision-pki/cert/ca" {
  capabilities = ["read"]
}

# The token for --consul-token-file.
path "rxvision-kv/data/consul-server" {
  capabilities = ["read"]
}

path "rxvision-pki/sign/server" {
  capabilities = ["update"]
}

# The node CA. This endpoint has no roles, so the policy enforces the name constraints. They limit the CA to the
# identities of nodes, workers and gateways, without usable DNS names or IP addresses.
path "rxvision-pki/root/sign-intermediate" {
  capabilities = ["update"]

  required_parameters = [
    "common_name", "max_path_length", "permitted_uri_domains", "permitted_dns_domains", "permitted_email_addresses",
    "excluded_ip_ranges",
  ]

  allowed_parameters = {
    "csr"                       = []
    "ttl"                       = []
    "not_before_duration"       = []
    "exclude_cn_from_sans"      = []
    "common_name"               = ["rxvision node CA of region *"]
    "max_path_length"           = ["0"]
    "permitted_uri_domains"     = ["node.global.rxvision,worker.global.rxvision,gateway.global.rxvision"]
    "permitted_dns_domains"     = ["invalid"]
    "permitted_email_addresses" = ["invalid"]
    "excluded_ip_ranges"        = ["0.0.0.0/0,::/0"]
  }
}

# The key-encryption key, for --keyring-transit-key. Reading the key returns its versions, but no key material.
path "rxvision-transit/encrypt/keyring" {
  capabilities = ["update"]
}

path "rxvision-transit/decrypt/keyring" {
  capabilities = ["update"]
}

path "rxvision-transit/keys/keyring" {
  capabilities = ["read"]
}

# Credentials, for --blobs-vault-secret.
path "rxvision-kv/data/blobs" {
  capabilities = ["read"]
}

path "rxvision-aws/creds/blobs" {
  capabilities = ["read"]
}

# The backup's key, and credentials for --backup-vault-secret and --archive-vault-secret.
path "rxvision-kv/data/backup-key" {
  capabilities = ["read"]
}

path "rxvision-kv/data/backup" {
  capabilities = ["read"]
}

path "rxvision-kv/data/archives" {
  capabilities = ["read"]
}

# The password that reads the log store, for --log-store-password-file.
path "rxvision-kv/data/logs" {
  capabilities = ["read"]
}

path "sys/leases/renew" {
  capabilities = ["update"]
}

path "sys/leases/lookup" {
  capabilities = ["update"]
}

# For --mlflow-password-file.
path "rxvision-kv/data/mlflow" {
  capabilities = ["read"]
}

# Feast's registry.
path "rxvision-kv/data/feast_reader-database" {
  capabilities = ["read"]
}

# The online store, to see whether it is filled.
path "rxvision-kv/data/feast_reader-redis" {
  capabilities = ["read"]
}
