job "program" {
  group "twice" {
    meta {
      rx_checkpoint = true
    }
    task "server" {
      driver = "exec"
      meta {
        rx_model          = "m"
        rx_model_program  = true
        rx_model_protocol = "openai"
      }
      config {
        command = "serve"
      }
    }
  }

  group "worker" {
    task "server" {
      driver = "onnx"
      meta {
        rx_model         = "m"
        rx_model_program = true
      }
    }
  }

  group "without-model" {
    task "server" {
      driver = "exec"
      meta {
        rx_model_program = true
      }
    }
  }
}
