# Generated from jobs/templates/alertmanager.nomad.hcl.tmpl by `go generate ./jobs`. DO NOT EDIT.

# Alertmanager, with the routes in monitoring/alertmanager.yml and the receivers in Vault's rxvision-kv/alert-receivers.
# Log in as "rxvision" with the password in rxvision-kv/alertmanager. See docs/operate/customize-alerts.md.
#
# It needs the host volume rxvision-alertmanager, at DATA_DIR/alertmanager.

variable "legacy_tokens" {
  description = "whether Nomad gives tasks their tokens without workload identities, which it can up to version 1.9"
  default     = false
}

variable "datacenters" {
  description = "Nomad datacenters in which to run"
  type        = list(string)
  default     = ["*"]
}

variable "revision" {
  description = "any text; change it to replace the job's tasks"
  default     = ""
}

variable "data_dir" {
  description = "directory of the host volumes"
  default     = "/var/lib/rxvision-platform"
}

variable "min_healthy_time" {
  description = "how long a new task must be healthy before an update continues"
  default     = "10s"
}

variable "alertmanager_cpu" {
  description = "CPU for Alertmanager, in MHz"
  default     = 50
}

variable "alertmanager_memory" {
  description = "memory for Alertmanager, in MiB"
  default     = 128
}

job "rxvision-alertmanager" {
  datacenters = var.datacenters

  update {
    max_parallel     = 1
    min_healthy_time = var.min_healthy_time
    auto_revert      = true
  }

  group "alertmanager" {
    volume "data" {
      type   = "host"
      source = "rxvision-alertmanager"
    }

    network {
      port "http" {
        static = 7654
      }
    }

    restart {
      attempts = 10
      interval = "5m"
      delay    = "1s"
      mode     = "delay"
    }

    service {
      name = "rxvision-alertmanager"
      port = "http"

      check {
        type     = "script"
        task     = "alertmanager"
        command  = "/bin/sh"
        args     = ["-c", "curl -fsS -K secrets/curlrc https://$NOMAD_ADDR_http/-/ready || exit 2"]
        interval = "2s"
        timeout  = "3s"
      }
    }

    task "alertmanager" {
      driver       = "raw_exec"
      kill_timeout = "30s"

      config {
        command = "/bin/sh"
        args = [
          "local/run-as.sh", "prometheus", "${var.data_dir}/alertmanager",
          "prometheus-alertmanager",
          "--config.file=secrets/alertmanager.yml",
          "--web.config.file=secrets/web.yml",
          "--web.listen-address=${NOMAD_ADDR_http}",
          "--storage.path=${var.data_dir}/alertmanager",
          "--cluster.listen-address=", # there is one instance
        ]
      }

      env {
        REVISION = var.revision
      }

      dynamic "vault" {
        for_each = var.legacy_tokens ? [] : ["rxvision-alertmanager"]
        content {
          role         = vault.value
          env          = false
          disable_file = true
          change_mode  = "noop"
        }
      }

      dynamic "vault" {
        for_each = var.legacy_tokens ? ["rxvision-alertmanager"] : []
        content {
          policies     = [vault.value]
          env          = false
          disable_file = true
          change_mode  = "noop"
        }
      }

      dynamic "identity" {
        for_each = var.legacy_tokens ? [] : ["vault_default"]
        content {
          name = identity.value
          aud  = ["vault.io"]
          ttl  = "1h"
        }
      }

      template {
        destination = "secrets/tls.pem"
        perms       = "640"
        change_mode = "noop" # Alertmanager reads the file for every connection
        data        = <<-EOF
          {{ $ip := printf "ip_sans=%s" (env "NOMAD_IP_http") -}}
          {{ with pkiCert "rxvision-pki/issue/https" "common_name=rxvision-alertmanager.service.consul" $ip -}}
          {{ .Cert }}{{ .Key }}
          {{- end }}
        EOF
      }

      template {
        destination = "secrets/web.yml"
        perms       = "640"
        change_mode = "noop" # the hash differs every time, and Alertmanager reloads the file
        data        = <<-EOF
          tls_server_config:
            cert_file: tls.pem
            key_file: tls.pem
          basic_auth_users:
            rxvision: "{{ with secret "rxvision-kv/data/alertmanager" }}{{ sprig_bcrypt .Data.data.password }}{{ end }}"
        EOF
      }

      template {
        destination = "secrets/curlrc"
        perms       = "640"
        change_mode = "noop"
        data        = <<-EOF
          cacert = local/ca.pem
          user = "rxvision:{{ with secret "rxvision-kv/data/alertmanager" }}{{ .Data.data.password }}{{ end }}"
        EOF
      }

      template {
        destination = "secrets/alertmanager.yml"
        perms       = "640"
        data        = <<-EOF
          ${split("\nreceivers:", file("../../monitoring/alertmanager.yml"))[0]}
          {{ with secret "rxvision-kv/data/alert-receivers" }}{{ .Data.data.yaml }}{{ end }}
        EOF
      }

      template {
        destination = "local/ca.pem"
        data        = "{{ with secret \"rxvision-pki/cert/ca\" }}{{ .Data.certificate }}{{ end }}"
        change_mode = "noop" # only the check reads the file
      }

      template {
        destination = "local/run-as.sh"
        data        = file("run-as.sh")
      }

      resources {
        cpu    = var.alertmanager_cpu
        memory = var.alertmanager_memory
      }
    }
  }
}
