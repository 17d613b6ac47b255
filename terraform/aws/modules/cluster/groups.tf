# One Auto Scaling group for the gateways, and one for each node pool, instance type and market. The node autoscaler finds
# the node groups by their tags.

locals {
  instance_types = merge(jsondecode(file("${path.module}/instance_types.json")), var.instance_types)

  node_groups = merge([
    for pool_name, pool in var.node_pools : merge([
      for market in ["on_demand", "spot"] : {
        for type in pool[market] : "${pool_name}-${type}${market == "spot" ? "-spot" : ""}" => {
          pool_name = pool_name
          pool      = pool
          type      = type
          spot      = market == "spot"
          hardware  = local.instance_types[type]
        }
      }
    ]...)
  ]...)

  # The resources are what a node offers to tasks. They are rounded down, because a node that turns out too small for
  # the waiting work is wasted: the kernel, the agent and the image take their share.
  node_tags = {
    for key, g in local.node_groups : key => {
      "Name"                    = "${var.name}-${key}"
      "rxvision:cluster"        = var.name
      "rxvision:role"           = "agent"
      "rxvision:datacenter"     = local.aws_region
      "rxvision:node-pool"      = g.pool_name
      "rxvision:instance-type"  = g.type
      "rxvision:spot"           = g.spot
      "rxvision:price"          = g.spot ? g.hardware.spot_price : g.hardware.price
      "rxvision:cores"          = g.hardware.cores
      "rxvision:cpu"            = g.hardware.cores * g.hardware.mhz - 100
      "rxvision:memory"         = floor(g.hardware.memory_gib * 1024 * 0.93) - 256
      "rxvision:disk"           = floor((g.pool.disk_gib - 20) * 1024 * 0.9)
      "rxvision:gpus"           = g.hardware.gpus
      "rxvision:gpu-model"      = g.hardware.gpu_model
      "rxvision:gpu-memory"     = g.hardware.gpu_memory_mib
      "rxvision:pool-min-nodes" = g.pool.min_nodes
      "rxvision:pool-max-nodes" = g.pool.max_nodes
      "rxvision:pool-budget"    = g.pool.budget
    }
  }

  templates = merge(
    { for key, g in local.node_groups : key => {
      role      = local.pool_roles[g.pool_name]
      firewall  = "node"
      image     = g.hardware.gpus > 0 ? local.images.gpu : local.images.cpu
      type      = g.type
      spot      = g.spot
      disk_gib  = g.pool.disk_gib
      user_data = module.node_data[key].json
    } },
    { gateway = {
      role      = "gateway"
      firewall  = "gateway"
      image     = local.images.gateway
      type      = var.gateway_instance_type
      spot      = false
      disk_gib  = 30
      user_data = module.gateway_data.json
    } },
  )
}

module "node_data" {
  source   = "../../../modules/user_data"
  for_each = local.node_groups

  role     = "agent"
  region   = local.region
  servers  = local.all_servers
  secrets  = merge(local.secrets, { agent = local.secrets[local.pool_roles[each.value.pool_name]] })
  platform = local.platform
  group    = "${var.name}-${each.key}"
  settings = merge(var.settings.agent, { node_pool = each.value.pool_name })
}

module "gateway_data" {
  source = "../../../modules/user_data"

  role     = "gateway"
  region   = local.region
  servers  = local.all_servers
  secrets  = local.secrets
  platform = local.platform_with_features

  # The load balancer needs two failed checks to notice that a gateway stops.
  settings = merge({ drain_delay = "15s" }, var.settings.gateway)
}

resource "aws_launch_template" "this" {
  for_each = local.templates

  name                   = "${var.name}-${each.key}"
  image_id               = each.value.image
  instance_type          = each.value.type
  vpc_security_group_ids = [var.network.security_group_ids[each.value.firewall]]
  user_data              = base64encode(each.value.user_data)
  update_default_version = true

  iam_instance_profile {
    arn = aws_iam_instance_profile.this[each.value.role].arn
  }

  # With one hop, no token reaches a task that has a network namespace of its own.
  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }

  # This uses the account's default key for EBS, which Auto Scaling may use without a grant.
  block_device_mappings {
    device_name = "/dev/xvda"

    ebs {
      volume_type           = "gp3"
      volume_size           = each.value.disk_gib
      encrypted             = true
      delete_on_termination = true
    }
  }

  dynamic "instance_market_options" {
    for_each = each.value.spot ? ["spot"] : []

    content {
      market_type = "spot"
    }
  }

  depends_on = [aws_iam_role_policy.this, aws_iam_role_policy.session_manager]
}

resource "aws_autoscaling_group" "node" {
  for_each = local.node_groups

  name                = "${var.name}-${each.key}"
  vpc_zone_identifier = var.network.subnet_ids.node

  # The node autoscaler owns the desired capacity, so it is not set here. It also enforces the pool's limits.
  min_size                  = 0
  max_size                  = each.value.pool.max_nodes
  wait_for_capacity_timeout = "0"

  # Only the node autoscaler may choose a node to remove, because it drains the node first.
  protect_from_scale_in = true
  suspended_processes   = ["AZRebalance"]
  force_delete          = true

  launch_template {
    id      = aws_launch_template.this[each.key].id
    version = aws_launch_template.this[each.key].latest_version
  }

  dynamic "tag" {
    for_each = { for key, value in local.node_tags[each.key] : key => tostring(value) if value != "" }

    content {
      key                 = tag.key
      value               = tag.value
      propagate_at_launch = contains(["Name", "rxvision:cluster", "rxvision:node-pool", "rxvision:role"], tag.key)
    }
  }
}

resource "aws_autoscaling_group" "gateway" {
  name                = "${var.name}-gateway"
  vpc_zone_identifier = var.network.subnet_ids.gateway
  target_group_arns   = [var.target_group_arns.inference]

  min_size                  = var.gateway_count
  max_size                  = 2 * var.gateway_count
  desired_capacity          = var.gateway_count
  wait_for_capacity_timeout = "0"

  # The first gateways wait for the servers to create the region.
  health_check_type         = "ELB"
  health_check_grace_period = 900

  launch_template {
    id      = aws_launch_template.this["gateway"].id
    version = aws_launch_template.this["gateway"].latest_version
  }

  dynamic "tag" {
    for_each = { "Name" = "${var.name}-gateway", "rxvision:cluster" = var.name, "rxvision:role" = "gateway" }

    content {
      key                 = tag.key
      value               = tag.value
      propagate_at_launch = true
    }
  }
}
