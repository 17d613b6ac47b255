# Holds three GPUs at a high priority, for ten minutes or until it is stopped.
job "urgent" {
  type     = "batch"
  priority = 80

  group "urgent" {
    task "hold" {
      driver = "raw_exec"

      config {
        command = "/bin/sleep"
        args    = ["600"]
      }

      resources {
        cpu    = 50
        memory = 32

        device "nvidia/gpu" { count = 3 }
      }
    }
  }
}
