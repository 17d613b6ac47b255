# Each server has a fixed address and a data volume. A new instance with both continues as the same server.

module "server_data" {
  source = "../../../modules/user_data"
  count  = 3

  role          = "server"
  region        = local.region
  servers       = local.server_addresses
  secrets       = local.secrets
  names         = var.dns_names
  gateway_names = var.dns_names
  platform      = local.platform_with_features
  data_volume   = aws_ebs_volume.server[count.index].id
  settings = merge(
    {
      site  = local.aws_region
      blobs = var.buckets.models.url

      (var.standby ? "standby" : "backup") = var.buckets.backup.url
    },
    var.settings.server,
  )
}

resource "aws_ebs_volume" "server" {
  count = 3

  availability_zone = var.network.zones[count.index]
  type              = "gp3"
  size              = var.servers.data_gib
  encrypted         = true
  kms_key_id        = var.key_arn
  final_snapshot    = var.protect_data
  tags              = { Name = "${var.name}-server-${count.index}" }
}

resource "aws_instance" "server" {
  count = 3

  ami                    = local.images.server
  instance_type          = var.servers.instance_type
  subnet_id              = var.network.subnet_ids.server[count.index]
  private_ip             = local.server_addresses[count.index]
  vpc_security_group_ids = [var.network.security_group_ids.server]
  iam_instance_profile   = aws_iam_instance_profile.this["server"].name
  user_data              = module.server_data[count.index].json
  tags                   = { Name = "${var.name}-server-${count.index}", "rxvision:cluster" = var.name, "rxvision:role" = "server" }

  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }

  root_block_device {
    volume_type = "gp3"
    volume_size = 30
    encrypted   = true
  }

  # Each of these changes would stop all three servers at once. They take effect when the operator replaces a server
  # with -replace.
  lifecycle {
    ignore_changes = [ami, instance_type, user_data]
  }

  depends_on = [aws_iam_role_policy.this, aws_iam_role_policy.session_manager]
}

resource "aws_volume_attachment" "server" {
  count = 3

  device_name = "/dev/sdf"
  instance_id = aws_instance.server[count.index].id
  volume_id   = aws_ebs_volume.server[count.index].id

  stop_instance_before_detaching = true
}

resource "aws_lb_target_group_attachment" "server" {
  count = 3

  target_group_arn = var.target_group_arns.api
  target_id        = aws_instance.server[count.index].id
  port             = module.ports.port.api
}

resource "aws_lb_target_group_attachment" "other" {
  for_each = { for pair in setproduct(setsubtract(keys(var.target_group_arns), ["api", "inference"]), range(3)) : join("-", pair) => pair }

  target_group_arn = var.target_group_arns[each.value[0]]
  target_id        = aws_instance.server[each.value[1]].id
  port             = module.ports.port[each.value[0] == "mlflow" ? "bridge" : "api"]
}
