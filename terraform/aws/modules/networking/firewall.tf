# Every rule comes from the module "ports". A flow needs an outgoing rule at its source and an incoming one at its target.

module "ports" {
  source = "../../../modules/ports"

  extra_ports = var.extra_ports
}

locals {
  flows  = module.ports.flows
  groups = module.ports.groups

  internal = { for key, f in local.flows : key => f if contains(local.groups, f.from) && contains(local.groups, f.to) }

  # Hosts reach a public load balancer through their NAT gateways. Those addresses are unknown until they exist, so
  # they cannot be keys.
  own_cidrs = concat([var.vpc_cidr], [for address in aws_eip.nat : "${address.public_ip}/32"])
  region_cidrs = merge(
    { for i, cidr in local.own_cidrs : "site-${i}" => cidr },
    { for i, cidr in var.peer_sources : "peer-${i}" => cidr },
  )
  outside_cidrs = {
    client   = merge(local.region_cidrs, { for cidr in setunion(var.client_cidrs, var.operator_cidrs) : cidr => cidr if cidr != var.vpc_cidr })
    operator = merge(local.region_cidrs, { for cidr in var.operator_cidrs : cidr => cidr if cidr != var.vpc_cidr })
    internet = { all = "0.0.0.0/0" }
  }

  # A rule cannot name a security group of another AWS region, so the other site's hosts are named by their subnets.
  # Only gateways and nodes connect to another site, apart from the logs and metrics that both sites collect.
  peer_cidrs = { for role, cidrs in var.peer_cidrs : role => { for cidr in cidrs : cidr => cidr } }
  crossing = {
    for key, f in local.internal : key => f
    if f.name == "logs" || (f.from == "platform" && f.to != "endpoint") || (contains(["gateway", "node"], f.from) && contains(["node", "server"], f.to))
  }

  ingress_by_cidr = merge(concat(
    [for key, f in local.flows : {
      for id, cidr in lookup(local.outside_cidrs, f.from, {}) : "${key}:${id}" => merge(f, { cidr = cidr })
    }],
    [for key, f in local.crossing : {
      for id, cidr in lookup(local.peer_cidrs, f.from, {}) : "${key}:${id}" => merge(f, { cidr = cidr })
    }],
  )...)

  egress_by_cidr = merge(concat(
    [for key, f in local.flows : {
      for id, cidr in lookup(local.outside_cidrs, f.to, {}) : "${key}:${id}" => merge(f, { cidr = cidr })
    }],
    [for key, f in local.crossing : {
      for id, cidr in lookup(local.peer_cidrs, f.to, {}) : "${key}:${id}" => merge(f, { cidr = cidr })
    }],
  )...)
}

# This removes the rules of the VPC's default group.
resource "aws_default_security_group" "this" {
  vpc_id = aws_vpc.this.id
  tags   = { Name = "${var.name}-unused" }
}

resource "aws_security_group" "this" {
  for_each = local.groups

  name        = "${var.name}-${each.key}"
  description = "rxvision ${each.key}"
  vpc_id      = aws_vpc.this.id
  tags        = { Name = "${var.name}-${each.key}" }
}

resource "aws_vpc_security_group_ingress_rule" "group" {
  for_each = local.internal

  description                  = each.key
  security_group_id            = aws_security_group.this[each.value.to].id
  referenced_security_group_id = aws_security_group.this[each.value.from].id
  ip_protocol                  = each.value.protocol
  from_port                    = each.value.first
  to_port                      = each.value.last
}

resource "aws_vpc_security_group_egress_rule" "group" {
  for_each = local.internal

  description                  = each.key
  security_group_id            = aws_security_group.this[each.value.from].id
  referenced_security_group_id = aws_security_group.this[each.value.to].id
  ip_protocol                  = each.value.protocol
  from_port                    = each.value.first
  to_port                      = each.value.last
}

resource "aws_vpc_security_group_ingress_rule" "cidr" {
  for_each = local.ingress_by_cidr

  description       = each.key
  security_group_id = aws_security_group.this[each.value.to].id
  cidr_ipv4         = each.value.cidr
  ip_protocol       = each.value.protocol
  from_port         = each.value.first
  to_port           = each.value.last
}

resource "aws_vpc_security_group_egress_rule" "cidr" {
  for_each = local.egress_by_cidr

  description       = each.key
  security_group_id = aws_security_group.this[each.value.from].id
  cidr_ipv4         = each.value.cidr
  ip_protocol       = each.value.protocol
  from_port         = each.value.first
  to_port           = each.value.last
}
