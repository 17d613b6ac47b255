# The policy of PostgreSQL.

path "rxvision-pki/issue/https" {
  capabilities        = ["update"]
  required_parameters = ["common_name"]
  allowed_parameters = {
    "common_name" = ["rxvision-postgres.service.consul"]
    "ip_sans"     = []
  }
}

path "rxvision-kv/data/postgres" {
  capabilities = ["read"]
}

path "rxvision-kv/data/mlflow-database" {
  capabilities = ["read"]
}

path "rxvision-kv/data/feast-database" {
  capabilities = ["read"]
}

path "rxvision-kv/data/feast_reader-database" {
  capabilities = ["read"]
}

# The backup's key, and the bucket's credentials for the variable backup_secret.
path "rxvision-kv/data/backup-key" {
  capabilities = ["read"]
}

path "rxvision-kv/data/backup" {
  capabilities = ["read"]
}

path "rxvision-aws/creds/backup" {
  capabilities = ["read"]
}
