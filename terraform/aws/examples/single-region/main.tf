# A region in one AWS region. See docs/operate/region-on-aws.md.

provider "aws" {
  region = var.aws_region

  default_tags {
    tags = { "rxvision:cluster" = "rxvision-${var.environment}" }
  }
}

module "site" {
  source = "../../modules/site"

  environment = var.environment
  vpc_cidr    = var.vpc_cidr
  zones       = var.zones
  images      = var.images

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
