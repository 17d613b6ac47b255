# The hosts of one site: three servers, the platform host, the gateways and the node groups. They configure themselves
# from their user data and from the secrets, as docs/operate/first-boot.md describes.

data "aws_region" "this" {}
data "aws_partition" "this" {}
data "aws_caller_identity" "this" {}

data "aws_ami" "newest" {
  for_each = toset([for kind in ["gpu", "platform", "server"] : kind if var.images[kind] == null])

  owners      = ["self"]
  most_recent = true

  filter {
    name   = "name"
    values = ["rxvision-${each.key}-*"]
  }

  filter {
    name   = "architecture"
    values = ["x86_64"]
  }
}

module "ports" {
  source = "../../../modules/ports"
}

locals {
  aws_region = data.aws_region.this.region
  region     = { cluster = var.name, name = var.region, datacenter = local.aws_region }

  base_images = { for kind in ["gpu", "platform", "server"] : kind => try(data.aws_ami.newest[kind].id, var.images[kind]) }
  images = merge(local.base_images, {
    gateway = coalesce(var.images.gateway, local.base_images.server)
    cpu     = coalesce(var.images.cpu, local.base_images.server)
  })

  server_addresses = [for cidr in var.network.server_cidrs : cidrhost(cidr, 10)]
  all_servers      = concat(local.server_addresses, var.peer_servers)

  # Each node pool has its own role, and a secret of the same name. Its introduction token admits nodes to that pool only.
  pool_roles  = { for pool in setunion(keys(var.node_pools), ["default"]) : pool => pool == "default" ? "agent" : "agent-${pool}" }
  agent_roles = sort(values(local.pool_roles))

  secret_names = concat(local.agent_roles, ["ca", "gateway", "operator", "platform", "server"])
  secrets      = var.secrets != null ? var.secrets : { for name, secret in aws_secretsmanager_secret.this : name => secret.arn }
}

# The secrets are created empty, so that no value is in the state. The servers fill them.
resource "aws_secretsmanager_secret" "this" {
  for_each = toset(var.secrets == null ? local.secret_names : [])

  # A deleted secret keeps its name for a while.
  name_prefix             = "${var.name}/${each.key}-"
  description             = "Written by the servers of ${var.name}"
  kms_key_id              = var.key_arn
  recovery_window_in_days = var.protect_data ? 30 : 0

  dynamic "replica" {
    for_each = var.secret_replica == null ? [] : [var.secret_replica]

    content {
      region     = replica.value.region
      kms_key_id = replica.value.key_arn
    }
  }

  # After a promotion, the operator detaches replicas. Terraform must not attach them again.
  lifecycle {
    ignore_changes = [replica]
  }
}
