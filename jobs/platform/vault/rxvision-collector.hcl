# The policy of the log collectors.

path "rxvision-pki/issue/https" {
  capabilities        = ["update"]
  required_parameters = ["common_name"]
  allowed_parameters = {
    "common_name" = ["rxvision-collector.service.consul"]
    "ip_sans"     = []
  }
}

path "rxvision-kv/data/logs" {
  capabilities = ["read"]
}
