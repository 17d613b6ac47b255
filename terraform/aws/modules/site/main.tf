# One site of a region: everything in one AWS region. The other modules validate the variables that they receive.

data "aws_region" "this" {}

locals {
  name = "rxvision-${var.environment}"
}

module "networking" {
  source = "../networking"

  name           = local.name
  vpc_cidr       = var.vpc_cidr
  zones          = var.zones
  nat_per_zone   = var.nat_per_zone
  client_cidrs   = var.client_cidrs
  operator_cidrs = var.operator_cidrs
  extra_ports    = var.extra_ports
  peer_sources   = var.peer_sources
  peer_cidrs     = var.peer_cidrs
}

module "storage" {
  source = "../storage"

  name               = local.name
  subnet_ids         = module.networking.subnet_ids.service
  security_group_ids = module.networking.security_group_ids
  buckets            = setsubtract(["backup", "data", "models"], var.replicas)
  replicas           = var.replicas
  replicate_to       = var.replicate_to
  database           = var.database
  cache              = var.cache
  protect_data       = var.protect_data
}

module "load_balancer" {
  source = "../load_balancer"

  name              = local.name
  public            = var.public
  vpc_id            = module.networking.vpc.id
  subnet_ids        = module.networking.subnet_ids[var.public ? "public" : "service"]
  security_group_id = module.networking.security_group_ids.load_balancer
  origin = var.cdn == null ? null : {
    domain          = "origin.${var.cdn.domain}"
    zone_id         = var.cdn.zone_id
    certificate_arn = var.cdn.certificates[data.aws_region.this.region]
    primary         = var.cdn.primary
  }
}

module "cdn" {
  source = "../cdn"
  count  = try(var.cdn.primary, false) ? 1 : 0

  name            = local.name
  domain          = var.cdn.domain
  zone_id         = var.cdn.zone_id
  certificate_arn = var.cdn.certificates["us-east-1"]
  origin_domain   = "origin.${var.cdn.domain}"
  origin_port     = module.load_balancer.ports.cdn
}

module "cluster" {
  source = "../cluster"

  name = local.name
  network = {
    vpc_id             = module.networking.vpc.id
    zones              = module.networking.zones
    platform_address   = module.networking.platform_address
    server_cidrs       = module.networking.cidrs.server
    subnet_ids         = module.networking.subnet_ids
    security_group_ids = module.networking.security_group_ids
  }
  key_arn           = module.storage.key_arn
  buckets           = merge({ backup = var.backup_bucket }, module.storage.buckets)
  data_bucket       = merge({ data = var.data_bucket }, module.storage.buckets).data
  alert_topic       = { arn = module.monitoring.topic_arn, key_arn = module.monitoring.key_arn }
  target_group_arns = module.load_balancer.target_group_arns
  dns_names         = concat([module.load_balancer.dns.name], var.dns_names)

  images                = var.images
  servers               = var.servers
  platform              = var.platform
  gateway_count         = var.gateway_count
  gateway_instance_type = var.gateway_instance_type
  node_pools            = var.node_pools
  instance_types        = var.instance_types
  session_manager       = var.session_manager
  trust_all_jobs        = var.trust_all_jobs
  protect_data          = var.protect_data
  settings = merge(var.settings, {
    gateway = merge(var.cache == null ? {} : { cache = module.storage.cache_url }, try(var.settings.gateway, {}))
  })

  standby        = var.standby
  peer_platform  = var.peer_platform
  peer_servers   = var.peer_servers
  secrets        = var.secrets
  secret_replica = var.secret_replica
}

module "monitoring" {
  source = "../monitoring"

  name              = local.name
  vpc_id            = module.networking.vpc.id
  platform_id       = module.cluster.platform_id
  server_ids        = module.cluster.server_ids
  gateway_count     = var.gateway_count
  metric_dimensions = module.load_balancer.metric_dimensions
  standby           = !var.active
  alarm_emails      = var.alarm_emails
}
