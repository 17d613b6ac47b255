job "m" {
  namespace = "default"

  meta {
    rxvision_model_deploy = "alias=production&gpu=0.5&memory=auto&replicas=0%3A3"
  }

  group "serve" {
    count = 1

    network {
      port "http" {}
    }

    update {
      auto_revert       = true
      min_healthy_time  = "1s"
      healthy_deadline  = "10m"
      progress_deadline = "15m"
    }

    scaling {
      min = 0
      max = 3

      policy {
        check "load" {
          source       = "rxvision"
          query        = "in_flight"
          query_window = "1m"
          strategy "target-value" { target = 8 }
        }
      }
    }

    task "serve" {
      driver = "onnx"

      config {
        model = "m@production"
      }

      resources {
        cpu    = 200
        memory = 3072

        device "nvidia/gpu-milli" { count = 500 }
      }
    }
  }
}
