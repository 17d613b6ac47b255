output "vpc" {
  description = "ID, network, AWS region and private route tables of the VPC."
  value = {
    id              = aws_vpc.this.id
    cidr            = var.vpc_cidr
    region          = data.aws_region.this.region
    route_table_ids = aws_route_table.private[*].id
  }
}

output "zones" {
  description = "The three availability zones, in the order of the subnets."
  value       = local.zones
}

output "cidrs" {
  description = "Networks of the three subnets of each tier: gateway, node, public, server and service. Also the platform host's address."
  value       = merge(local.cidrs, { platform = ["${local.platform_address}/32"] })
}

output "subnet_ids" {
  description = "IDs of the three subnets of each tier. Whatever uses them waits for the routes and endpoints."
  value       = local.subnet_ids

  depends_on = [
    aws_route.internet,
    aws_route.nat,
    aws_route_table_association.this,
    aws_vpc_endpoint.interface,
    aws_vpc_endpoint.s3,
  ]
}

output "security_group_ids" {
  description = "ID of each role's security group. Whatever uses them waits for the rules."
  value       = { for role, group in aws_security_group.this : role => group.id }

  depends_on = [
    aws_vpc_security_group_egress_rule.cidr,
    aws_vpc_security_group_egress_rule.group,
    aws_vpc_security_group_ingress_rule.cidr,
    aws_vpc_security_group_ingress_rule.group,
  ]
}

output "sources" {
  description = "Networks from which this site's hosts connect: the VPC and the addresses of its NAT gateways."
  value       = local.own_cidrs
}

output "platform_address" {
  description = "Fixed address of the platform host, in the first server's subnet."
  value       = local.platform_address
}
