# Serves the version that the alias "champion" points at. Callers send a photo and a seller_id.

variable "replica_gpus" {
  description = "number of GPUs of each replica"
  default     = 1
}

variable "replica_cpu" {
  description = "CPU of each replica, in MHz"
  default     = 2500
}

variable "replica_memory" {
  description = "memory of each replica, in MiB; the limit is twice as much"
  default     = 2048
}

variable "scale_down_after" {
  description = "how long the load must stay low before replicas stop"
  default     = "5m"
}

job "products" {
  namespace = "vision"
  priority  = 100

  group "serve" {
    network {
      mode = "bridge"
      port "http" {}
    }

    scaling {
      min = 2
      max = 10

      policy {
        stabilization_window = var.scale_down_after

        check "cpu" {
          source       = "rxvision"
          query        = "cpu"
          query_window = "30s"
          strategy "target-value" { target = 70 }
        }
      }
    }

    update {
      max_parallel     = 1
      min_healthy_time = "5s"
      auto_revert      = true
    }

    task "serve" {
      driver = "onnx"

      config {
        model = "products@champion"

        features {
          project        = "shop"
          service        = "products"
          request_inputs = ["photo"]
        }

        response_cache {
          enable = true
        }
      }

      resources {
        cpu        = var.replica_cpu
        memory     = var.replica_memory
        memory_max = var.replica_memory * 2

        dynamic "device" {
          for_each = var.replica_gpus > 0 ? [var.replica_gpus] : []
          labels   = ["nvidia/gpu"]
          content {
            count = device.value
          }
        }
      }
    }
  }
}
