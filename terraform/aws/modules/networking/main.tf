# A VPC in three zones. Only the load balancer and the NAT gateways have public addresses.

data "aws_region" "this" {}

data "aws_availability_zones" "all" {
  count = var.zones == null ? 1 : 0

  # This zone has none of the current instance types.
  exclude_zone_ids = ["use1-az3"]

  filter {
    name   = "opt-in-status"
    values = ["opt-in-not-required"]
  }

  lifecycle {
    postcondition {
      condition     = length(self.names) >= 3
      error_message = "This AWS region has fewer than three zones: choose another region."
    }
  }
}

locals {
  zones = var.zones != null ? var.zones : slice(data.aws_availability_zones.all[0].names, 0, 3)

  # Nodes get three quarters of the addresses. Servers have subnets of their own, so that nothing else can take their
  # fixed addresses while they are replaced.
  cidrs = {
    node    = [for i in range(3) : cidrsubnet(var.vpc_cidr, 2, i)]
    public  = [for i in range(3) : cidrsubnet(var.vpc_cidr, 6, 48 + i)]
    server  = [for i in range(3) : cidrsubnet(var.vpc_cidr, 6, 52 + i)]
    gateway = [for i in range(3) : cidrsubnet(var.vpc_cidr, 6, 56 + i)]
    service = [for i in range(3) : cidrsubnet(var.vpc_cidr, 6, 60 + i)]
  }
  tiers = ["gateway", "node", "public", "server", "service"]

  platform_address = cidrhost(local.cidrs.server[0], 11)

  subnets    = { for p in setproduct(local.tiers, range(3)) : "${p[0]}-${p[1]}" => { tier = p[0], zone = p[1] } }
  subnet_ids = { for tier in local.tiers : tier => [for i in range(3) : aws_subnet.this["${tier}-${i}"].id] }
  nat_count  = var.nat_per_zone ? 3 : 1
}

resource "aws_vpc" "this" {
  cidr_block           = var.vpc_cidr
  enable_dns_support   = true
  enable_dns_hostnames = true
  tags                 = { Name = var.name }
}

resource "aws_subnet" "this" {
  for_each = local.subnets

  vpc_id                  = aws_vpc.this.id
  cidr_block              = local.cidrs[each.value.tier][each.value.zone]
  availability_zone       = local.zones[each.value.zone]
  map_public_ip_on_launch = false
  tags                    = { Name = "${var.name}-${each.key}" }
}

resource "aws_internet_gateway" "this" {
  vpc_id = aws_vpc.this.id
  tags   = { Name = var.name }
}

resource "aws_eip" "nat" {
  count = local.nat_count

  domain = "vpc"
  tags   = { Name = "${var.name}-nat-${count.index}" }
}

resource "aws_nat_gateway" "this" {
  count = local.nat_count

  allocation_id = aws_eip.nat[count.index].id
  subnet_id     = local.subnet_ids.public[count.index]
  tags          = { Name = "${var.name}-${count.index}" }

  depends_on = [aws_internet_gateway.this]
}

resource "aws_route_table" "public" {
  vpc_id = aws_vpc.this.id
  tags   = { Name = "${var.name}-public" }
}

resource "aws_route" "internet" {
  route_table_id         = aws_route_table.public.id
  destination_cidr_block = "0.0.0.0/0"
  gateway_id             = aws_internet_gateway.this.id
}

resource "aws_route_table" "private" {
  count = 3

  vpc_id = aws_vpc.this.id
  tags   = { Name = "${var.name}-private-${count.index}" }
}

resource "aws_route" "nat" {
  count = 3

  route_table_id         = aws_route_table.private[count.index].id
  destination_cidr_block = "0.0.0.0/0"
  nat_gateway_id         = aws_nat_gateway.this[count.index % local.nat_count].id
}

resource "aws_route_table_association" "this" {
  for_each = local.subnets

  subnet_id      = aws_subnet.this[each.key].id
  route_table_id = each.value.tier == "public" ? aws_route_table.public.id : aws_route_table.private[each.value.zone].id
}

resource "aws_vpc_endpoint" "s3" {
  vpc_id            = aws_vpc.this.id
  service_name      = "com.amazonaws.${data.aws_region.this.region}.s3"
  vpc_endpoint_type = "Gateway"
  route_table_ids   = aws_route_table.private[*].id
  tags              = { Name = "${var.name}-s3" }
}

# The roles of the hosts may read secrets only through this VPC's endpoint.
resource "aws_vpc_endpoint" "interface" {
  for_each = toset(["autoscaling", "secretsmanager"])

  vpc_id              = aws_vpc.this.id
  service_name        = "com.amazonaws.${data.aws_region.this.region}.${each.key}"
  vpc_endpoint_type   = "Interface"
  private_dns_enabled = true
  subnet_ids          = local.subnet_ids.service
  security_group_ids  = [aws_security_group.this["endpoint"].id]
  tags                = { Name = "${var.name}-${each.key}" }
}
