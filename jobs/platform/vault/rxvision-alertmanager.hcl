# The policy of Alertmanager.

# The root certificate, for the health check.
path "rxvision-pki/cert/ca" {
  capabilities = ["read"]
}

path "rxvision-pki/issue/https" {
  capabilities        = ["update"]
  required_parameters = ["common_name"]
  allowed_parameters = {
    "common_name" = ["rxvision-alertmanager.service.consul"]
    "ip_sans"     = []
  }
}

path "rxvision-kv/data/alertmanager" {
  capabilities = ["read"]
}

path "rxvision-kv/data/alert-receivers" {
  capabilities = ["read"]
}
