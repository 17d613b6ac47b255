# A region with an active site and a standby in another AWS region. See docs/operate/region-on-aws.md.
#
# Both sites use one backup bucket, because fencing relies on objects that only one of them can create. The bucket is at
# the standby site, so that it outlives the primary one. Its replica at the primary site is read-only. The bucket
# data, for MLflow and Feast, is arranged in the same way.

provider "aws" {
  region = var.aws_region

  default_tags {
    tags = { "rxvision:cluster" = "rxvision-${var.environment}" }
  }
}

provider "aws" {
  alias  = "standby"
  region = var.standby_region

  default_tags {
    tags = { "rxvision:cluster" = "rxvision-${var.environment}" }
  }
}

locals {
  dns = var.dns != null ? var.dns : { name = "rxvision-${var.environment}.internal", zone_id = null }

  # The other half of the network that is twice as large as vpc_cidr. The module networking reports a bad vpc_cidr.
  halves           = try(cidrsubnets("${cidrhost(var.vpc_cidr, 0)}/${split("/", var.vpc_cidr)[1] - 1}", 1, 1), [])
  standby_vpc_cidr = coalesce(var.standby_vpc_cidr, try(one(setsubtract(local.halves, [var.vpc_cidr])), null), "10.255.0.0/16")
}

module "primary" {
  source = "../../modules/site"

  environment = var.environment
  vpc_cidr    = var.vpc_cidr
  zones       = var.zones
  images      = var.images

  # After the first promotion, servers without data must follow the backup.
  standby = var.active_site != null
  active  = var.active_site != "standby"

  peer_cidrs     = module.standby.cidrs
  peer_sources   = module.standby.sources
  peer_servers   = module.standby.server_addresses
  peer_platform  = module.standby.platform_host
  dns_names      = [local.dns.name, module.standby.load_balancer.name]
  backup_bucket  = module.standby.buckets.backup
  data_bucket    = module.standby.buckets.data
  replicas       = ["backup", "data"]
  secret_replica = { region = var.standby_region, key_arn = module.standby.key_arn }

  # The servers reach the backup through NAT, so no zone may depend on another one's gateway.
  nat_per_zone = true

  operator_cidrs = var.operator_cidrs
  client_cidrs   = var.client_cidrs
  node_pools     = var.node_pools
  instance_types = var.instance_types
  extra_ports    = var.extra_ports
  gateway_count  = var.gateway_count
  settings       = var.settings
  platform       = var.platform
  cdn            = var.cdn
  database       = var.database
  cache          = var.cache
  alarm_emails   = var.alarm_emails
  protect_data   = var.protect_data
}

module "standby" {
  source    = "../../modules/site"
  providers = { aws = aws.standby }

  environment = var.environment
  vpc_cidr    = local.standby_vpc_cidr
  zones       = var.standby_zones
  images      = var.standby_images

  standby = true
  active  = var.active_site == "standby"

  peer_cidrs    = module.primary.cidrs
  peer_sources  = module.primary.sources
  peer_servers  = module.primary.server_addresses
  peer_platform = module.primary.platform_host
  dns_names     = [local.dns.name, module.primary.load_balancer.name]
  replicate_to  = module.primary.replicas
  secrets       = module.primary.replica_secrets

  operator_cidrs = var.operator_cidrs
  client_cidrs   = var.client_cidrs
  node_pools     = var.node_pools
  instance_types = var.instance_types
  extra_ports    = var.extra_ports
  gateway_count  = var.gateway_count
  settings       = var.settings
  platform       = var.platform
  cdn            = one([for cdn in var.cdn[*] : merge(cdn, { primary = false })])
  database       = var.database
  cache          = var.cache
  alarm_emails   = var.alarm_emails
  protect_data   = var.protect_data
}

module "recovery" {
  source = "../../modules/recovery"

  name    = module.primary.name
  primary = { vpc = module.primary.vpc, load_balancer = module.primary.load_balancer }
  standby = { vpc = module.standby.vpc, load_balancer = module.standby.load_balancer }
  dns     = local.dns
}
