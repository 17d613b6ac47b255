# One role each for servers, gateways, the platform host and the agents of a pool, with the permissions that
# docs/operate/first-boot.md lists.

locals {
  roles = toset(concat(local.agent_roles, ["gateway", "platform", "server"]))

  partition = data.aws_partition.this.partition
  location  = "${local.aws_region}:${data.aws_caller_identity.this.account_id}"

  # Credentials that leave the VPC read no secret.
  in_vpc = { "aws:SourceVpc" = var.network.vpc_id }

  via_secrets_manager = { StringLike = { "kms:ViaService" = "secretsmanager.*.amazonaws.com" } }

  host_statements = {
    for role in concat(local.agent_roles, ["gateway", "platform"]) : role => [
      {
        Sid       = "ReadSecrets"
        Action    = ["secretsmanager:GetSecretValue"]
        Resource  = [local.secrets.ca, local.secrets[role]]
        Condition = { StringEquals = local.in_vpc }
      },
      {
        Sid       = "DecryptSecrets"
        Action    = ["kms:Decrypt"]
        Resource  = [var.key_arn]
        Condition = local.via_secrets_manager
      },
    ]
  }

  server_statements = [
    {
      # The previous version of the secret "server" holds the operator's credentials.
      Sid       = "ReadSecrets"
      Action    = ["secretsmanager:GetSecretValue"]
      Resource  = [for name in concat(local.agent_roles, ["ca", "gateway", "platform", "server"]) : local.secrets[name]]
      Condition = { StringEquals = merge(local.in_vpc, { "secretsmanager:VersionStage" = "AWSCURRENT" }) }
    },
    {
      Sid       = "WriteSecrets"
      Action    = ["secretsmanager:PutSecretValue"]
      Resource  = [for name in(var.standby ? concat(local.agent_roles, ["gateway", "platform"]) : local.secret_names) : local.secrets[name]]
      Condition = { StringEquals = local.in_vpc }
    },
    {
      Sid       = "EncryptSecrets"
      Action    = ["kms:Decrypt", "kms:Encrypt", "kms:GenerateDataKey"]
      Resource  = concat([var.key_arn], var.secret_replica[*].key_arn)
      Condition = local.via_secrets_manager
    },
    {
      Sid      = "ListBuckets"
      Action   = ["s3:ListBucket"]
      Resource = [for bucket in var.buckets : bucket.arn]
    },
    {
      # Servers cannot delete old versions, so a compromised one cannot destroy the backup.
      Sid      = "UseObjects"
      Action   = local.write_objects
      Resource = [for bucket in var.buckets : "${bucket.arn}/*"]
    },
    {
      Sid       = "EncryptObjects"
      Action    = ["kms:Decrypt", "kms:GenerateDataKey"]
      Resource  = distinct([for bucket in var.buckets : bucket.key_arn])
      Condition = local.via_s3
    },
    {
      Sid       = "FindNodeGroups"
      Action    = ["autoscaling:DescribeAutoScalingGroups", "autoscaling:DescribeScalingActivities"]
      Resource  = ["*"] # these actions have no resource type
      Condition = { StringEquals = { "aws:RequestedRegion" = local.aws_region } }
    },
    {
      Sid      = "ScaleNodeGroups"
      Action   = ["autoscaling:SetDesiredCapacity", "autoscaling:TerminateInstanceInAutoScalingGroup"]
      Resource = ["arn:${local.partition}:autoscaling:${local.location}:autoScalingGroup:*:autoScalingGroupName/${var.name}-*"]
      Condition = {
        StringEquals = { "autoscaling:ResourceTag/rxvision:cluster" = var.name }
        StringLike   = { "autoscaling:ResourceTag/rxvision:node-pool" = "?*" }
      }
    },
  ]

  statements = merge(local.host_statements, {
    server   = local.server_statements
    platform = concat(local.host_statements.platform, local.platform_statements)
  })
}

resource "aws_iam_role" "this" {
  for_each = local.roles

  name_prefix = substr("${var.name}-${each.key}-", 0, 38)
  assume_role_policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Principal = { Service = "ec2.amazonaws.com" }
      Action    = "sts:AssumeRole"
    }]
  })
}

resource "aws_iam_role_policy" "this" {
  for_each = local.roles

  name = each.key
  role = aws_iam_role.this[each.key].id
  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [for statement in local.statements[each.key] : merge(statement, { Effect = "Allow" })]
  })
}

resource "aws_iam_instance_profile" "this" {
  for_each = local.roles

  name_prefix = substr("${var.name}-${each.key}-", 0, 38)
  role        = aws_iam_role.this[each.key].name
}

# AWS's own policy for Systems Manager would also let a host read all parameters of the account.
resource "aws_iam_role_policy" "session_manager" {
  for_each = var.session_manager ? local.roles : []

  name = "session-manager"
  role = aws_iam_role.this[each.key].id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      {
        Effect   = "Allow"
        Action   = ["ssm:UpdateInstanceInformation"]
        Resource = ["arn:${local.partition}:ec2:${local.location}:instance/*"]
      },
      {
        Effect = "Allow"
        Action = [
          "ssmmessages:CreateControlChannel", "ssmmessages:CreateDataChannel",
          "ssmmessages:OpenControlChannel", "ssmmessages:OpenDataChannel",
        ]
        Resource = ["*"] # these actions have no resource type
      },
    ]
  })
}
