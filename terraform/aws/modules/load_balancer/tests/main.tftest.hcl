mock_provider "aws" {
  mock_resource "aws_lb" {
    defaults = { arn = "arn:aws:elasticloadbalancing:us-east-1:111122223333:loadbalancer/net/mock/1" }
  }

  mock_resource "aws_lb_target_group" {
    defaults = { arn = "arn:aws:elasticloadbalancing:us-east-1:111122223333:targetgroup/mock/1" }
  }
}

variables {
  name              = "rxvision-test"
  public            = false
  vpc_id            = "vpc-1"
  subnet_ids        = ["subnet-1", "subnet-2", "subnet-3"]
  security_group_id = "sg-1"
}

run "defaults" {
  assert {
    condition     = aws_lb.this.internal && aws_lb.this.security_groups == toset(["sg-1"])
    error_message = "The load balancer must be internal, and behind its security group."
  }

  assert {
    condition = [
      for name, l in aws_lb_listener.this : "${l.protocol} ${l.port} > ${aws_lb_target_group.this[name].port}"
    ] == ["TCP 7646 > 7646", "TCP 443 > 8080", "TCP 7649 > 7649"]
    error_message = "TLS must pass through on the documented ports."
  }

  assert {
    condition = [
      for g in aws_lb_target_group.this : "${g.health_check[0].protocol} ${g.health_check[0].path}"
    ] == ["HTTPS /v1/agent/health", "HTTPS /v2/health/ready", "HTTPS /v1/agent/health"]
    error_message = "Health checks must tell a standby from an active server, and a ready gateway from a live one."
  }
}

run "origin" {
  variables {
    public = true
    origin = { domain = "origin.example.com", zone_id = "Z1", certificate_arn = "arn:aws:acm:us-east-1:111122223333:certificate/1", primary = false }
  }

  assert {
    condition     = aws_lb_listener.this["cdn"].protocol == "TLS" && aws_lb_target_group.this["cdn"].protocol == "TLS"
    error_message = "CloudFront's requests must be encrypted on both sides of the load balancer."
  }

  assert {
    condition     = aws_vpc_security_group_ingress_rule.origin[0].from_port == output.ports.cdn && contains(aws_lb.this.security_groups, aws_security_group.origin[0].id)
    error_message = "The firewall must admit CloudFront to its listener."
  }
}

run "long_name" {
  command = plan

  variables {
    name = "rxvision-with-a-very-long-name"
  }

  expect_failures = [var.name]
}
