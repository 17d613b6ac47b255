# Serves one model of an existing Triton repository behind the gateway. Nothing needs to be pushed:
#
#   rxvision job run -var repository=/srv/models -var model=NAME jobs/examples/triton.nomad.hcl
#
# `make test-triton` runs this job on the CPU. See docs/models/serve-any-server.md for Triton's container image.
variable "triton" { default = "/opt/tritonserver/bin/tritonserver" }
variable "repository" { default = "/srv/models" }
variable "model" { default = "double" }
variable "release" { default = "1" } # change it to roll out the repository's new contents

job "triton" {
  group "serve" {
    update {
      min_healthy_time  = "1s"
      healthy_deadline  = "10m"
      progress_deadline = "15m"
    }

    scaling {
      min = 0
      max = 4
      policy {
        check "load" {
          source = "rxvision"
          query  = "in_flight"
          strategy "target-value" { target = 16 }
        }
      }
    }

    count = 1

    task "triton" {
      driver = "raw_exec"

      meta {
        rx_model          = var.model
        rx_model_protocol = "oip"
        rx_model_source   = "${var.repository}, release ${var.release}"
      }

      config {
        command = var.triton
        args = [
          "--model-repository", var.repository,
          "--model-control-mode", "explicit", "--load-model", "${RX_MODEL_NAME}",
          "--http-address", "${RX_MODEL_HOST}", "--http-port", "${RX_MODEL_PORT}",
          "--allow-grpc", "false", "--allow-metrics", "false", # the gateway serves gRPC
        ]
      }

      resources {
        cpu    = 500
        memory = 1024
      }
    }
  }
}
