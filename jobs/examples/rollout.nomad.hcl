# Serves a model and tests each new version on a share of the traffic before it replaces the old one:
#
#   rxvision model push fashion examples/fashion/fashion.onnx
#   rxvision job run jobs/examples/rollout.nomad.hcl
#
# Push a new model version or change the config, then run the job again.
# Watch the canary with `rxvision job status rollout`.
job "rollout" {
  type = "service"

  group "serve" {
    count = 2

    network {
      port "http" {}
    }

    update {
      canary           = 1
      auto_revert      = true # roll back if the canary exceeds a limit
      auto_promote     = true # promote after the last step; otherwise promote in the console
      min_healthy_time = "1s"
    }

    meta {
      rx_canary_steps       = "5% 10m, 30% 10m"
      rx_canary_max_errors  = "1%"
      rx_canary_max_latency = "p99 250ms"
    }

    task "serve" {
      driver = "onnx"

      config {
        model = "fashion"
      }

      resources {
        cpu    = 200 # MHz
        memory = 256 # MiB
      }
    }
  }
}
