# Trains on a spot node. Run it again with more steps, and it continues from its last checkpoint.

variable "python" {
  description = "Python with the libraries of requirements.txt; agents need its environment in --host-path"
  default     = "/opt/reference/bin/python"
}

variable "data" {
  description = "folder that prepare.py wrote; agents need it in --host-path"
  default     = "/srv/shop"
}

variable "image_size" {
  description = "width and height of the model's input, in pixels"
  default     = 224
}

variable "steps" {
  description = "step at which the training ends"
  default     = 2000
}

variable "train_gpus" {
  description = "number of GPUs"
  default     = 1
}

variable "train_cpu" {
  description = "CPU, in MHz"
  default     = 10000
}

variable "train_memory" {
  description = "memory, in MiB; the limit is twice as much"
  default     = 8192
}

job "train" {
  namespace = "vision"
  type      = "batch"
  priority  = 20

  group "train" {
    meta {
      rx_spot                = "require"
      rx_checkpoint          = "true"
      rx_checkpoint_continue = "true"
    }

    network {
      mode = "bridge"
    }

    task "train" {
      driver = "exec"

      config {
        command = var.python
        args    = ["local/train.py", var.data, "${var.image_size}", "${var.steps}"]
      }

      template {
        destination = "local/train.py"
        data        = file("train.py")
      }

      env {
        OMP_NUM_THREADS       = ceil(var.train_cpu / 2500)
        ORT_DISABLE_TELEMETRY = "1"
      }

      resources {
        cpu        = var.train_cpu
        memory     = var.train_memory
        memory_max = var.train_memory * 2

        dynamic "device" {
          for_each = var.train_gpus > 0 ? [var.train_gpus] : []
          labels   = ["nvidia/gpu"]
          content {
            count = device.value
          }
        }
      }
    }
  }
}
