# A mock gives all security groups the same ID, so TestExamples checks which groups each rule connects.

mock_provider "aws" {
  mock_data "aws_region" {
    defaults = { region = "us-east-1" }
  }

  mock_data "aws_availability_zones" {
    defaults = { names = ["us-east-1a", "us-east-1b", "us-east-1c", "us-east-1d"] }
  }

  mock_resource "aws_eip" {
    defaults = { public_ip = "198.51.100.1" }
  }
}

variables {
  name     = "rxvision-test"
  vpc_cidr = "10.0.0.0/16"
}

run "defaults" {
  assert {
    condition = toset([
      for key, r in aws_vpc_security_group_ingress_rule.group : "${split(":", key)[1]} > ${split(":", key)[2]} ${r.ip_protocol} ${r.from_port}-${r.to_port}"
      ]) == toset([
      "load_balancer > gateway tcp 8080-8080",
      "load_balancer > server tcp 7646-7646",
      "server > server tcp 7646-7646",
      "gateway > server tcp 7647-7647",
      "node > server tcp 7647-7647",
      "server > server tcp 7648-7648",
      "gateway > node tcp 20000-32000",
      "node > node tcp 20000-32000",
      "node > node udp 20000-32000",
      "node > database tcp 5432-5432",
      "gateway > cache tcp 6379-6379",
      "gateway > endpoint tcp 443-443",
      "node > endpoint tcp 443-443",
      "server > endpoint tcp 443-443",
      "platform > gateway tcp 8080-8080",
      "platform > server tcp 7646-7646",
      "platform > endpoint tcp 443-443",
      "load_balancer > server tcp 7649-7649",
      "server > platform tcp 7655-7655",
      "gateway > platform tcp 7650-7650",
      "server > platform tcp 7650-7650",
      "gateway > platform tcp 7651-7651",
      "gateway > platform tcp 7653-7653",
      "node > platform tcp 7653-7653",
      "platform > platform tcp 7653-7653",
      "server > platform tcp 7653-7653",
      "platform > gateway tcp 7656-7659",
      "platform > node tcp 7656-7659",
      "platform > platform tcp 7656-7659",
      "platform > server tcp 7656-7659",
    ])
    error_message = "The rules between hosts must be exactly the documented ones."
  }

  assert {
    condition = {
      for key, r in aws_vpc_security_group_egress_rule.group : key => [r.ip_protocol, r.from_port, r.to_port]
      } == {
      for key, r in aws_vpc_security_group_ingress_rule.group : key => [r.ip_protocol, r.from_port, r.to_port]
    }
    error_message = "Outgoing rules between hosts must mirror the incoming ones."
  }

  assert {
    condition = alltrue([
      for r in aws_vpc_security_group_ingress_rule.cidr :
      contains(["10.0.0.0/16", "198.51.100.1/32"], r.cidr_ipv4) && split(":", r.description)[2] == "load_balancer"
    ])
    error_message = "By default, only the VPC may connect, and only to the load balancer."
  }

  assert {
    condition     = toset([for r in aws_vpc_security_group_egress_rule.cidr : "${r.ip_protocol} ${r.from_port}-${r.to_port}"]) == toset(["tcp 443-443"])
    error_message = "Only HTTPS may leave the VPC."
  }

  assert {
    condition     = length(distinct([for s in aws_subnet.this : s.cidr_block if !s.map_public_ip_on_launch])) == 15
    error_message = "Subnets must be distinct, and must not assign public addresses."
  }

  assert {
    condition     = [for i in range(3) : aws_subnet.this["server-${i}"].availability_zone] == ["us-east-1a", "us-east-1b", "us-east-1c"]
    error_message = "Each server needs a zone of its own."
  }

  assert {
    condition     = length(aws_vpc_endpoint.s3.route_table_ids) > 0 && [for name, e in aws_vpc_endpoint.interface : name if e.private_dns_enabled] == ["autoscaling", "secretsmanager"]
    error_message = "S3, Auto Scaling and Secrets Manager need private endpoints."
  }
}

run "clients_operators_and_peer" {
  variables {
    client_cidrs   = ["0.0.0.0/0"]
    operator_cidrs = ["203.0.113.7/32"]
    peer_cidrs     = { node = ["10.1.0.0/18"], server = ["10.1.208.0/22"] }
    peer_sources   = ["192.0.2.9/32"]
    nat_per_zone   = true
  }

  assert {
    condition = toset([
      for r in aws_vpc_security_group_ingress_rule.cidr : "${r.cidr_ipv4} ${r.from_port}" if contains(["0.0.0.0/0", "203.0.113.7/32"], r.cidr_ipv4)
    ]) == toset(["0.0.0.0/0 443", "203.0.113.7/32 443", "203.0.113.7/32 7646", "203.0.113.7/32 7649"])
    error_message = "Clients must reach only models, and operators the API too."
  }

  assert {
    condition = toset([
      for r in aws_vpc_security_group_ingress_rule.cidr : "${r.cidr_ipv4} ${r.ip_protocol} ${r.from_port}" if startswith(r.cidr_ipv4, "10.1.")
    ]) == toset(["10.1.0.0/18 tcp 7647", "10.1.0.0/18 tcp 20000", "10.1.0.0/18 udp 20000", "10.1.0.0/18 tcp 7653", "10.1.208.0/22 tcp 7653"])
    error_message = "The other site's nodes must reach servers, tasks and the log store, and its servers only the log store."
  }

  assert {
    condition     = toset([for r in aws_vpc_security_group_egress_rule.cidr : r.from_port if r.cidr_ipv4 == "10.1.208.0/22" && !strcontains(r.description, ":platform:")]) == toset([7647])
    error_message = "Gateways and nodes must reach the other site's servers on the RPC port only."
  }

  assert {
    condition     = toset([for r in aws_vpc_security_group_ingress_rule.cidr : r.from_port if r.cidr_ipv4 == "192.0.2.9/32"]) == toset([443, 7646, 7649])
    error_message = "After a fail-over, the other site's hosts must reach this load balancer."
  }

  assert {
    condition     = length(aws_nat_gateway.this) == 3
    error_message = "Each zone needs its own NAT gateway."
  }
}

run "all_faults_at_once" {
  command = plan

  variables {
    vpc_cidr       = "10.0.0.1/16"
    zones          = ["a", "a", "b"]
    client_cidrs   = ["office"]
    operator_cidrs = ["203.0.113.7"]
  }

  expect_failures = [var.vpc_cidr, var.zones, var.client_cidrs, var.operator_cidrs]
}

run "small_network_and_open_api" {
  command = plan

  variables {
    vpc_cidr       = "10.0.0.0/24"
    operator_cidrs = ["0.0.0.0/0"]
  }

  expect_failures = [var.vpc_cidr, var.operator_cidrs]
}

run "public_network" {
  command = plan

  variables {
    vpc_cidr = "8.8.0.0/16"
  }

  expect_failures = [var.vpc_cidr]
}

run "network_of_tasks" {
  command = plan

  variables {
    vpc_cidr = "172.25.0.0/16"
  }

  expect_failures = [var.vpc_cidr]
}
