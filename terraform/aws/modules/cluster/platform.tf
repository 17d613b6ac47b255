# The platform host runs Prometheus, Alertmanager, the log store, PostgreSQL, MLflow and Feast. Like a server, it has a
# fixed address and a data volume.

locals {
  platform_host          = [{ address = var.network.platform_address, site = local.aws_region }]
  platform               = { hosts = concat(local.platform_host, var.peer_platform) }
  platform_with_features = merge(local.platform, { feast_projects = var.platform.feast_projects })

  service_prefix = "${var.name}-${local.aws_region}-"
  service_arn    = "arn:${local.partition}:iam::${data.aws_caller_identity.this.account_id}:role/${local.service_prefix}"
  services       = toset(["alertmanager", "feast", "mlflow", "prometheus"])

  via_s3        = { StringLike = { "kms:ViaService" = "s3.*.amazonaws.com" } }
  write_objects = ["s3:AbortMultipartUpload", "s3:DeleteObject", "s3:GetObject", "s3:PutObject"]

  # PostgreSQL reads the backup to learn which site is active.
  platform_statements = [
    { Action = ["s3:GetObject", "s3:ListBucket"], Resource = [var.buckets.backup.arn, "${var.buckets.backup.arn}/*"] },
    { Action = local.write_objects, Resource = [for dir in ["pgbackrest", "postgres"] : "${var.buckets.backup.arn}/${dir}/*"] },
    { Action = ["kms:Decrypt", "kms:GenerateDataKey"], Resource = [var.buckets.backup.key_arn], Condition = local.via_s3 },
    { Action = ["sts:AssumeRole"], Resource = [for name in local.services : "${local.service_arn}${name}"] },
  ]

  service_statements = {
    alertmanager = [
      { Action = ["sns:Publish"], Resource = [var.alert_topic.arn] },
      { Action = ["kms:Decrypt", "kms:GenerateDataKey"], Resource = [var.alert_topic.key_arn] },
    ]
    feast = [
      { Action = ["s3:GetObject", "s3:ListBucket"], Resource = [var.data_bucket.arn, "${var.data_bucket.arn}/feast/*"] },
      { Action = ["kms:Decrypt"], Resource = [var.data_bucket.key_arn], Condition = local.via_s3 },
    ]
    mlflow = [
      { Action = ["s3:ListBucket"], Resource = [var.data_bucket.arn] },
      { Action = local.write_objects, Resource = ["${var.data_bucket.arn}/mlflow/*"] },
      { Action = ["kms:Decrypt", "kms:GenerateDataKey"], Resource = [var.data_bucket.key_arn], Condition = local.via_s3 },
    ]
    prometheus = [{
      Action    = ["ec2:DescribeAvailabilityZones", "ec2:DescribeInstances"]
      Resource  = ["*"] # these actions have no resource type
      Condition = { StringEquals = { "aws:RequestedRegion" = local.platform.hosts[*].site } }
    }]
  }
}

# These services cannot reach the metadata service. The host hands each one the credentials of its own role.
resource "aws_iam_role" "service" {
  for_each = local.services

  name = "${local.service_prefix}${each.key}"
  assume_role_policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Principal = { AWS = aws_iam_role.this["platform"].arn }, Action = "sts:AssumeRole" }]
  })
}

resource "aws_iam_role_policy" "service" {
  for_each = local.services

  name = each.key
  role = aws_iam_role.service[each.key].id
  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [for statement in local.service_statements[each.key] : merge(statement, { Effect = "Allow" })]
  })
}

module "platform_data" {
  source = "../../../modules/user_data"

  role        = "platform"
  region      = local.region
  servers     = local.server_addresses
  secrets     = local.secrets
  data_volume = aws_ebs_volume.platform.id
  platform = merge(local.platform_with_features, {
    backup      = var.buckets.backup.url
    data_bucket = var.data_bucket.name
    data_region = var.data_bucket.region
    alert_topic = var.alert_topic.arn
    role_prefix = local.service_arn
  })
}

resource "aws_ebs_volume" "platform" {
  availability_zone = var.network.zones[0]
  type              = "gp3"
  size              = var.platform.data_gib
  encrypted         = true
  kms_key_id        = var.key_arn
  final_snapshot    = var.protect_data
  tags              = { Name = "${var.name}-platform" }
}

resource "aws_instance" "platform" {
  ami                    = local.images.platform
  instance_type          = var.platform.instance_type
  subnet_id              = var.network.subnet_ids.server[0]
  private_ip             = var.network.platform_address
  vpc_security_group_ids = [var.network.security_group_ids.platform]
  iam_instance_profile   = aws_iam_instance_profile.this["platform"].name
  user_data              = module.platform_data.json
  tags                   = { Name = "${var.name}-platform", "rxvision:cluster" = var.name, "rxvision:role" = "platform" }

  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }

  root_block_device {
    volume_type = "gp3"
    volume_size = 50 # MLflow's artifacts pass through temporary files
    encrypted   = true
  }

  # Models with features fail while the host is replaced, so the operator chooses the time with -replace.
  lifecycle {
    ignore_changes = [ami]
  }

  depends_on = [aws_iam_role_policy.this, aws_iam_role_policy.service, aws_iam_role_policy.session_manager]
}

resource "aws_volume_attachment" "platform" {
  device_name = "/dev/sdf"
  instance_id = aws_instance.platform.id
  volume_id   = aws_ebs_volume.platform.id

  stop_instance_before_detaching = true
}
