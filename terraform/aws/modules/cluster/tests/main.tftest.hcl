mock_provider "aws" {
  mock_data "aws_region" {
    defaults = { region = "us-east-1" }
  }

  mock_data "aws_partition" {
    defaults = { partition = "aws" }
  }

  mock_data "aws_caller_identity" {
    defaults = { account_id = "111122223333" }
  }

  mock_data "aws_ami" {
    defaults = { id = "ami-0123" }
  }

  mock_resource "aws_iam_instance_profile" {
    defaults = { arn = "arn:aws:iam::111122223333:instance-profile/mock" }
  }

  mock_resource "aws_ebs_volume" {
    defaults = { id = "vol-0123" }
  }

  mock_resource "aws_launch_template" {
    defaults = { id = "lt-0123" }
  }
}

variables {
  name        = "rxvision-test"
  key_arn     = "arn:aws:kms:us-east-1:111122223333:key/own"
  dns_names   = ["lb.example.com"]
  data_bucket = { arn = "arn:aws:s3:::data", key_arn = "key", name = "data", region = "us-west-2" }
  alert_topic = { arn = "topic", key_arn = "key" }
  network = {
    platform_address   = "10.0.1.11"
    vpc_id             = "vpc-1"
    zones              = ["us-east-1a", "us-east-1b", "us-east-1c"]
    server_cidrs       = ["10.0.1.0/24", "10.0.2.0/24", "10.0.3.0/24"]
    subnet_ids         = { server = ["subnet-1", "subnet-2", "subnet-3"], gateway = ["subnet-4"], node = ["subnet-5"] }
    security_group_ids = { server = "sg-1", gateway = "sg-2", node = "sg-3", platform = "sg-4" }
  }
  buckets = {
    models = { arn = "arn:aws:s3:::models", key_arn = "key", url = "s3://models" }
    backup = { arn = "arn:aws:s3:::backup", key_arn = "key", url = "s3://backup" }
  }
  target_group_arns = {
    api       = "arn:aws:elasticloadbalancing:us-east-1:111122223333:targetgroup/api/1"
    inference = "arn:aws:elasticloadbalancing:us-east-1:111122223333:targetgroup/inference/1"
  }
}

run "defaults" {
  assert {
    condition = flatten([
      for p in concat([aws_iam_role_policy.this["platform"]], values(aws_iam_role_policy.service)) :
      [for s in jsondecode(p.policy).Statement : s.Resource if contains(s.Action, "s3:PutObject")]
    ]) == ["arn:aws:s3:::backup/pgbackrest/*", "arn:aws:s3:::backup/postgres/*", "arn:aws:s3:::data/mlflow/*"]
    error_message = "The platform must write neither the region's backup nor Feast's definitions, which it runs."
  }

  assert {
    condition = alltrue([
      for m in concat([for t in aws_launch_template.this : t.metadata_options[0]], [for s in concat(aws_instance.server, [aws_instance.platform]) : s.metadata_options[0]]) :
      m.http_tokens == "required" && m.http_put_response_hop_limit == 1
    ])
    error_message = "Every host must require IMDSv2 with one hop."
  }

  assert {
    condition = alltrue(concat(
      [for t in aws_launch_template.this : tobool(t.block_device_mappings[0].ebs[0].encrypted)],
      [for s in aws_instance.server : s.root_block_device[0].encrypted],
      aws_ebs_volume.server[*].encrypted,
    ))
    error_message = "Every disk must be encrypted."
  }

  assert {
    condition = alltrue(flatten([
      for policy in concat(values(aws_iam_role_policy.this), values(aws_iam_role_policy.service), values(aws_iam_role_policy.session_manager)) : [
        for s in jsondecode(policy.policy).Statement : [for action in s.Action : !strcontains(action, "*")]
      ]
    ]))
    error_message = "Policies must name each action."
  }

  assert {
    condition = flatten([
      for p in aws_iam_role_policy.this : [for s in jsondecode(p.policy).Statement : s.Action if contains(s.Resource, "*")]
    ]) == ["autoscaling:DescribeAutoScalingGroups", "autoscaling:DescribeScalingActivities"]
    error_message = "Only actions without a resource type may apply to all resources."
  }

  assert {
    condition = one([for s in jsondecode(aws_iam_role_policy.this["server"].policy).Statement : s.Condition if s.Sid == "ScaleNodeGroups"]) == {
      StringEquals = { "autoscaling:ResourceTag/rxvision:cluster" = "rxvision-test" }
      StringLike   = { "autoscaling:ResourceTag/rxvision:node-pool" = "?*" }
    }
    error_message = "Servers may scale only this installation's node groups."
  }

  assert {
    condition     = flatten(jsondecode(aws_iam_role_policy.this["agent"].policy).Statement[*].Action) == ["secretsmanager:GetSecretValue", "kms:Decrypt"]
    error_message = "Apart from Session Manager, a node may only read secrets."
  }

  assert {
    condition = alltrue([
      for g in aws_autoscaling_group.node : g.min_size == 0 && g.protect_from_scale_in && contains(g.suspended_processes, "AZRebalance")
    ])
    error_message = "Node groups must start empty, and must not remove nodes by themselves."
  }

  assert {
    condition = { for tag in aws_autoscaling_group.node["default-g4dn.xlarge-spot"].tag : trimprefix(tag.key, "rxvision:") => tag.value } == {
      Name           = "rxvision-test-default-g4dn.xlarge-spot"
      cluster        = "rxvision-test"
      role           = "agent"
      datacenter     = "us-east-1"
      node-pool      = "default"
      instance-type  = "g4dn.xlarge"
      spot           = "true"
      price          = "0.22"
      cores          = "4"
      cpu            = "9500"
      memory         = "14981"
      disk           = "165888"
      gpus           = "1"
      gpu-model      = "Tesla T4"
      gpu-memory     = "15360"
      pool-min-nodes = "1"
      pool-max-nodes = "10"
      pool-budget    = "10"
    }
    error_message = "A node group must have the tags that the node autoscaler reads."
  }

  assert {
    condition     = alltrue([for key, t in aws_launch_template.this : endswith(key, "-spot") == (length(t.instance_market_options) == 1)])
    error_message = "Exactly the spot groups must buy spot instances."
  }

  assert {
    condition     = alltrue([for key, g in aws_autoscaling_group.node : jsondecode(base64decode(aws_launch_template.this[key].user_data)).group == g.name])
    error_message = "A node must know its group."
  }

  assert {
    condition     = !contains(aws_autoscaling_group.gateway.tag[*].key, "rxvision:node-pool")
    error_message = "The node autoscaler must not find the gateways."
  }

  assert {
    condition     = jsondecode(aws_instance.server[0].user_data).servers == [for s in aws_instance.server : s.private_ip]
    error_message = "Servers must know their fixed addresses."
  }

  assert {
    condition     = jsondecode(aws_instance.server[0].user_data).settings == { backup = "s3://backup", blobs = "s3://models", site = "us-east-1" }
    error_message = "Servers must back up continuously."
  }
}

run "new_images" {
  command = plan

  variables {
    images = { server = "ami-a", gpu = "ami-b" }
  }

  assert {
    condition     = alltrue([for s in aws_instance.server : s.ami == "ami-0123"])
    error_message = "A new image must not replace the servers, because they would stop together."
  }

  assert {
    condition     = [for key in ["default-g5.xlarge", "default-m6i.large", "gateway"] : aws_launch_template.this[key].image_id] == ["ami-b", "ami-a", "ami-a"]
    error_message = "Only GPU nodes get the GPU image."
  }
}

run "standby" {
  command = plan

  variables {
    standby       = true
    peer_platform = [{ address = "10.1.0.11", site = "us-west-2" }]
    platform      = { feast_projects = { clinic = 1 } }
    peer_servers  = ["10.1.0.10"]
    secrets       = { agent = "agent", ca = "ca", gateway = "gateway", operator = "operator", platform = "platform", server = "server" }
  }

  assert {
    condition     = length(aws_secretsmanager_secret.this) == 0
    error_message = "A standby must create no secrets."
  }

  # TestTerraformDocuments in package firstboot parses the same file.
  assert {
    condition = jsondecode(file("tests/documents.json")) == {
      server   = jsondecode(module.server_data[0].json)
      platform = jsondecode(module.platform_data.json)
      gateway  = jsondecode(module.gateway_data.json)
      agent    = jsondecode(module.node_data["default-g5.xlarge"].json)
    }
    error_message = "The boot documents must equal those in documents.json."
  }

  assert {
    condition = {
      for role, p in aws_iam_role_policy.this : role => flatten([
        for s in jsondecode(p.policy).Statement : s.Resource
        if contains(s.Action, "secretsmanager:GetSecretValue") && try(s.Condition.StringEquals["aws:SourceVpc"], "") == "vpc-1"
      ])
    } == { agent = ["ca", "agent"], gateway = ["ca", "gateway"], platform = ["ca", "platform"], server = ["agent", "ca", "gateway", "platform", "server"] }
    error_message = "Each role must read only its own secrets, only from the VPC, and none the operator's."
  }

  assert {
    condition     = jsondecode(aws_iam_role_policy.this["server"].policy).Statement[0].Condition.StringEquals["secretsmanager:VersionStage"] == "AWSCURRENT"
    error_message = "Servers must not read old versions of secrets."
  }
}

run "pools_have_their_own_tokens" {
  command = plan

  variables {
    standby    = true
    node_pools = { default = { spot = ["g5.xlarge"] }, bank = { spot = ["g5.xlarge"] } }
    secrets    = { agent = "agent", agent-bank = "bank", ca = "ca", gateway = "gateway", operator = "operator", platform = "platform", server = "server" }
  }

  assert {
    condition = {
      for key, t in local.templates : key => jsondecode(aws_iam_role_policy.this[t.role].policy).Statement[0].Resource
    } == { "default-g5.xlarge-spot" = ["ca", "agent"], "bank-g5.xlarge-spot" = ["ca", "bank"], gateway = ["ca", "gateway"] }
    error_message = "A node must be able to read only its own pool's token."
  }

  assert {
    condition     = jsondecode(module.node_data["bank-g5.xlarge-spot"].json).secrets == { agent = "bank", ca = "ca" }
    error_message = "A node must use its own pool's token."
  }

  assert {
    condition     = jsondecode(module.server_data[0].json).secrets.pools == { bank = "bank" }
    error_message = "Servers must know the secret of each pool."
  }
}

run "all_faults_at_once" {
  command = plan

  variables {
    dns_names      = ["https://lb"]
    images         = { server = "debian" }
    servers        = { data_gib = 1 }
    platform       = { feast_projects = { a = 1, b = 1 } }
    gateway_count  = 0
    instance_types = { x = { cores = 0, mhz = 1, memory_gib = 1, price = 1, spot_price = 1 } }
    settings       = { server = { blobs = "file:///models" } }
    secrets        = { ca = "ca" }
  }

  expect_failures = [var.dns_names, var.images, var.servers, var.platform, var.gateway_count, var.instance_types, var.settings, var.secrets]
}

run "gpus_without_model_and_raw_exec" {
  command = plan

  variables {
    instance_types = { x = { cores = 1, mhz = 1, memory_gib = 1, gpus = 1, price = 1, spot_price = 1 } }
    settings       = { agent = { raw_exec = true } }
  }

  expect_failures = [var.instance_types, var.settings]
}

run "pool_name" {
  command = plan

  variables {
    node_pools = { all = { spot = ["g5.xlarge"] } }
  }

  expect_failures = [var.node_pools]
}

run "pool_without_types" {
  command = plan

  variables {
    node_pools = { gpu = {} }
  }

  expect_failures = [var.node_pools]
}

run "pool_type" {
  command = plan

  variables {
    node_pools = { gpu = { spot = ["g0.tiny"] } }
  }

  expect_failures = [var.node_pools]
}

run "pool_limits" {
  command = plan

  variables {
    node_pools = { gpu = { spot = ["g5.xlarge"], min_nodes = 3, max_nodes = 2 } }
  }

  expect_failures = [var.node_pools]
}

run "pool_budget" {
  command = plan

  variables {
    node_pools = { gpu = { spot = ["g5.xlarge"], budget = -1 } }
  }

  expect_failures = [var.node_pools]
}

run "pool_disk" {
  command = plan

  variables {
    node_pools = { gpu = { spot = ["g5.xlarge"], disk_gib = 10 } }
  }

  expect_failures = [var.node_pools]
}
