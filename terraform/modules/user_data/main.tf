# The document that "rxvision first-boot" reads, for any cloud. See docs/operate/first-boot.md.

locals {
  # A host learns only where its own secrets are.
  secret_names = var.role == "server" ? ["agent", "ca", "gateway", "operator", "platform", "server"] : ["ca", var.role]
  pools        = { for name, ref in var.secrets : trimprefix(name, "agent-") => ref if startswith(name, "agent-") }
  secrets = merge(
    { for name, ref in var.secrets : name => ref if contains(local.secret_names, name) },
    { for name, refs in { pools = local.pools } : name => refs if var.role == "server" && length(refs) > 0 },
  )

  document = {
    role          = var.role
    cluster       = var.region.cluster
    region        = var.region.name
    datacenter    = var.region.datacenter
    servers       = var.servers
    secrets       = local.secrets
    names         = var.names
    gateway_names = var.gateway_names
    group         = var.group
    data_volume   = var.data_volume
    platform      = var.platform
    settings      = var.settings
  }
}
