# A network load balancer for the gateways and the servers' API. It passes TLS through to hosts whose certificates come
# from the region's CA. It therefore needs no domain, and no private key passes through Terraform.
# Only the listener for CloudFront has another certificate; see origin.tf.

module "ports" {
  source = "../../../modules/ports"
}

locals {
  port = module.ports.port

  services = merge({
    inference = { listen = local.port.inference, target = local.port.gateway, health = "/v2/health/ready" }
    api       = { listen = local.port.operate, target = local.port.api, health = "/v1/agent/health" }
    mlflow    = { listen = local.port.track, target = local.port.bridge, health = "/v1/agent/health" }
    }, var.origin == null ? {} : {
    cdn = { listen = local.origin_port, target = local.port.api, health = "/v1/agent/health" }
  })
}

resource "aws_lb" "this" {
  name                             = var.name
  load_balancer_type               = "network"
  internal                         = !var.public
  subnets                          = var.subnet_ids
  security_groups                  = concat([var.security_group_id], aws_security_group.origin[*].id)
  enable_cross_zone_load_balancing = true
}

resource "aws_lb_target_group" "this" {
  for_each = local.services

  name     = "${var.name}-${each.key}"
  vpc_id   = var.vpc_id
  protocol = each.key == "cdn" ? "TLS" : "TCP"
  port     = each.value.target

  # Limits per client need the client's address.
  preserve_client_ip = true

  # This is longer than the gateways' timeout for a request.
  deregistration_delay   = 70
  connection_termination = true

  health_check {
    protocol            = "HTTPS"
    port                = each.key == "mlflow" ? local.port.api : "traffic-port"
    path                = each.value.health
    matcher             = "200"
    interval            = 5
    timeout             = 3
    healthy_threshold   = 2
    unhealthy_threshold = 2
  }
}

resource "aws_lb_listener" "this" {
  for_each = local.services

  load_balancer_arn = aws_lb.this.arn
  protocol          = each.key == "cdn" ? "TLS" : "TCP"
  certificate_arn   = each.key == "cdn" ? var.origin.certificate_arn : null
  ssl_policy        = each.key == "cdn" ? "ELBSecurityPolicy-TLS13-1-2-2021-06" : null
  port              = each.value.listen

  default_action {
    type             = "forward"
    target_group_arn = aws_lb_target_group.this[each.key].arn
  }
}
