# Three images, "server", "gpu" and "platform", each for AWS and for QEMU. See docs/operate/build-images.md.

locals {
  version = regex("rxvision_([^_/]+)_amd64[.]deb$", var.deb)[0]
  time    = formatdate("YYYYMMDDhhmmss", timestamp())
  upload  = "/var/tmp/rxvision-image"
  as_root = "sudo env DEBIAN_FRONTEND=noninteractive UPLOAD=/var/tmp/rxvision-image {{ .Vars }} bash {{ .Path }}"
}

source "amazon-ebs" "debian" {
  region        = var.aws_region
  ami_regions   = var.aws_copy_to_regions
  subnet_id     = var.aws_subnet_id
  instance_type = var.aws_instance_type
  ena_support   = true

  ssh_username                              = "admin"
  temporary_key_pair_type                   = "ed25519"
  associate_public_ip_address               = true
  temporary_security_group_source_public_ip = true

  source_ami_filter {
    owners      = ["136693071363"] # Debian
    most_recent = true
    filters = {
      name                = "debian-12-amd64-*"
      root-device-type    = "ebs"
      virtualization-type = "hvm"
    }
  }

  launch_block_device_mappings {
    device_name           = "/dev/xvda"
    volume_type           = "gp3"
    volume_size           = 16
    encrypted             = true
    delete_on_termination = true
  }

  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }

  tags = {
    "rxvision:version"    = local.version
    "rxvision:source-ami" = "{{ .SourceAMI }}"
  }
}

source "qemu" "debian" {
  iso_url          = "${var.qemu_base}/debian.qcow2"
  iso_checksum     = "none"
  disk_image       = true
  disk_size        = "16G"
  disk_discard     = "unmap"
  disk_cache       = "unsafe"
  skip_compaction  = true
  format           = "qcow2"
  vm_name          = "disk.qcow2"
  accelerator      = var.qemu_accelerator
  machine_type     = "q35"
  memory           = 2048
  headless         = true
  boot_wait        = "1s"
  qemuargs         = [["-cpu", "max,la57=off"]]
  shutdown_command = "sudo systemctl poweroff"
  shutdown_timeout = "15m"

  ssh_username           = "admin"
  ssh_private_key_file   = "${var.qemu_base}/key"
  ssh_timeout            = "30m"
  ssh_handshake_attempts = 1000
}

build {
  source "amazon-ebs.debian" {
    name     = "server"
    ami_name = "rxvision-server-${local.version}-${local.time}"
  }

  source "amazon-ebs.debian" {
    name     = "gpu"
    ami_name = "rxvision-gpu-${local.version}-${local.time}"
  }

  source "amazon-ebs.debian" {
    name     = "platform"
    ami_name = "rxvision-platform-${local.version}-${local.time}"
  }

  source "qemu.debian" {
    name             = "platform"
    output_directory = "${var.qemu_output}/platform"
  }

  source "qemu.debian" {
    name             = "server"
    output_directory = "${var.qemu_output}/server"
  }

  source "qemu.debian" {
    name             = "gpu"
    output_directory = "${var.qemu_output}/gpu"
  }

  provisioner "shell" {
    inline = ["mkdir -m 700 ${local.upload}"]
  }

  provisioner "file" {
    sources     = [var.deb, "out/tools/otelcol", "${path.root}/scripts/packages.txt", "${path.root}/files"]
    destination = "${local.upload}/"
  }

  provisioner "shell" {
    script          = "${path.root}/scripts/install.sh"
    execute_command = local.as_root
  }

  provisioner "file" {
    only = ["amazon-ebs.platform", "qemu.platform"]
    sources = [
      "${path.root}/scripts/platform-packages.txt", "out/tools/victoria-logs",
      "tools/install/python/get.sh", "tools/peers/feast/requirements.txt", "internal/cli/local/mlflow-requirements.txt",
    ]
    destination = "${local.upload}/"
  }

  provisioner "shell" {
    only            = ["amazon-ebs.platform", "qemu.platform"]
    scripts         = ["${path.root}/scripts/platform.sh", "${path.root}/scripts/python.sh"]
    execute_command = local.as_root
  }

  provisioner "shell" {
    only            = ["amazon-ebs.server", "amazon-ebs.gpu", "amazon-ebs.platform"]
    script          = "${path.root}/scripts/ssm.sh"
    execute_command = local.as_root
    env = {
      REGION  = var.aws_region
      VERSION = var.ssm_agent_version
      SHA256  = var.ssm_agent_sha256
    }
  }

  provisioner "shell" {
    only            = ["amazon-ebs.gpu", "qemu.gpu"]
    script          = "${path.root}/scripts/nvidia.sh"
    execute_command = local.as_root
    env = {
      REPOSITORY  = var.nvidia_repository
      FINGERPRINT = var.nvidia_key_fingerprint
      DRIVER      = var.nvidia_driver_version
      TOOLKIT     = var.nvidia_container_toolkit_version
      CUDA_FROM   = var.cuda_from
      EXTRA       = join(" ", var.nvidia_extra_packages)
    }
  }

  provisioner "shell" {
    script          = "${path.root}/scripts/harden.sh"
    execute_command = local.as_root
  }
}
