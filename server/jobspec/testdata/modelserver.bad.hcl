job "servers" {
  group "values" {
    task "t" {
      driver = "exec"
      config { command = "server" }
      meta {
        rx_model          = "chat@stable"
        rx_model_source   = "hf://a/b"
        rx_model_protocol = "grpc"
        rx_model_slots    = "0"
        rx_model_health   = "@example.com/health"
        rx_model_drain    = "2h"
        rx_model_name     = "${node.unique.name}"
        rx_model_port     = "api"
      }
    }
  }
  group "workers" {
    task "alias" {
      driver = "exec"
      config { command = "score" }
      meta { rx_worker = "chat@stable" }
    }
    task "container" {
      driver = "docker"
      config { image = "score" }
      meta { rx_worker = "chat:1" }
    }
  }
  group "container" {
    network { mode = "host" }
    task "t" {
      driver = "docker"
      config {
        image        = "server"
        network_mode = "host"
      }
      meta {
        rx_model          = "chat"
        rx_model_protocol = "openai"
      }
    }
    task "worker" {
      driver = "onnx"
      config { model = "fashion" }
      meta { rx_model = "fashion" }
    }
    task "other" {
      driver = "exec"
      config { command = "server" }
      meta { rx_model_slots = "4" }
    }
  }
}
