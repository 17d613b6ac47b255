name  = "vision"
quota = "vision"

capabilities {
  enabled_task_drivers = ["onnx", "exec"]
}

meta {
  rx_network = "closed"
}
