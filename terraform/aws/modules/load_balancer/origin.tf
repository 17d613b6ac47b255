# CloudFront trusts only public CAs, so it gets a name and a listener of its own.

locals {
  origin_port = 7645
  origins     = var.origin == null ? 0 : 1
}

data "aws_ec2_managed_prefix_list" "cloudfront" {
  count = local.origins

  name = "com.amazonaws.global.cloudfront.origin-facing"
}

# The list counts as 55 of a group's 60 rules.
resource "aws_security_group" "origin" {
  count = local.origins

  name        = "${var.name}-origin"
  description = "rxvision origin of CloudFront"
  vpc_id      = var.vpc_id
}

resource "aws_vpc_security_group_ingress_rule" "origin" {
  count = local.origins

  security_group_id = aws_security_group.origin[0].id
  prefix_list_id    = data.aws_ec2_managed_prefix_list.cloudfront[0].id
  ip_protocol       = "tcp"
  from_port         = local.origin_port
  to_port           = local.origin_port
}

# With two sites, the name follows the active one, like that of the module recovery.
resource "aws_route53_record" "origin" {
  count = local.origins

  zone_id        = var.origin.zone_id
  name           = var.origin.domain
  type           = "A"
  set_identifier = var.origin.primary ? "primary" : "standby"

  failover_routing_policy {
    type = var.origin.primary ? "PRIMARY" : "SECONDARY"
  }

  alias {
    name                   = aws_lb.this.dns_name
    zone_id                = aws_lb.this.zone_id
    evaluate_target_health = true
  }
}
