# Generated from jobs/templates/addon-monitoring.nomad.hcl.tmpl by `go generate ./jobs`. DO NOT EDIT.

# Prometheus and Alertmanager, as `rxvision monitoring start` submits them. That command also stores the receivers, and
# attaches a policy with operator:read to this job. See docs/operate/alerts.md.

variable "node_pool" {
  description = "node pool in which the job runs"
  default     = "default"
}

variable "memory" {
  description = "memory for the job, in MiB"
  default     = 1024
}

job "monitoring" {
  namespace = "rxvision-system"
  node_pool = var.node_pool
  priority  = 90

  update {
    max_parallel = 0 # no deployment: there is one allocation, and its first installation may take long
  }

  group "monitoring" {
    meta {
      rx_checkpoint           = "true"
      rx_checkpoint_continue  = "true"
      rx_checkpoint_keep      = "10"
      rx_checkpoint_retention = "87600h"
      rx_scratch              = "live"
      rx_preemptible          = "false"
      rx_preempt_grace        = "2m"
    }

    # No port is published. The servers connect through the node's agent.
    network {
      mode = "bridge"
    }

    restart {
      attempts = 3
      interval = "10m"
      delay    = "5s"
      mode     = "fail"
    }

    reschedule {
      delay          = "5s"
      delay_function = "exponential"
      max_delay      = "1m"
      unlimited      = true
    }

    task "monitoring" {
      driver = "exec"

      config {
        command = "python3"
        args    = ["-B", "-u", "${NOMAD_TASK_DIR}/run_monitoring.py"]
      }

      dynamic "template" {
        for_each = ["supervise.py", "run_monitoring.py"]
        content {
          destination = "local/${template.value}"
          data        = file(template.value)
        }
      }

      resources {
        cpu    = 200
        memory = var.memory
      }

      env {
        GOMEMLIMIT = "${floor(var.memory * 0.7)}MiB"
      }

      identity {
        file = true
      }

      dynamic "template" {
        for_each = fileset("../../monitoring/rules", "*.yml")
        content {
          destination    = "local/rules/${template.value}"
          data           = file("../../monitoring/rules/${template.value}")
          left_delimiter = "{{{{" # the rules' own templates are for Prometheus
        }
      }

      # Port 7646 leads to the task's API socket. The servers fetch the metrics of agents and gateways.
      template {
        destination = "local/prometheus.yml"
        data        = <<-EOF
          global: { scrape_interval: 10s, evaluation_interval: 10s }
          rule_files: [rules/*.yml]
          alerting:
            alertmanagers: [{ static_configs: [{ targets: ["127.0.0.1:9093"] }] }]
          scrape_configs:
            - job_name: rxvision
              honor_labels: true # in rxvision's own series, "job" names an rxvision job
              authorization: { credentials_file: ../secrets/nomad_token }
              http_sd_configs:
                - url: http://127.0.0.1:7646/v1/operator/metrics/targets
                  refresh_interval: 10s
                  authorization: { type: Bearer, credentials_file: ../secrets/nomad_token } # 2.42 has no default here
              relabel_configs: [{ target_label: __address__, replacement: "127.0.0.1:7646" }]
        EOF
      }

      template {
        destination   = "secrets/alertmanager.yml"
        change_mode   = "signal"
        change_signal = "SIGHUP"
        splay         = "0s"
        data          = <<-EOF
          ${split("\nreceivers:", file("../../monitoring/alertmanager.yml"))[0]}
          receivers: {{ with nomadVar "nomad/jobs/monitoring" }}{{ .receivers }}{{ end }}
        EOF
      }
    }
  }
}
