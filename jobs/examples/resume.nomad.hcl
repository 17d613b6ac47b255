# Fits a line, slowly, and continues from its last checkpoint after a stop. It needs python3 on the node.
#
#   rxvision job run jobs/examples/resume.nomad.hcl
#   rxvision job logs resume
job "resume" {
  type = "batch"

  group "train" {
    meta {
      rx_checkpoint = "true"
    }

    task "train" {
      driver = "raw_exec"

      config {
        command = "python3"
        args    = ["-u", "local/train.py"]
      }

      template {
        destination = "local/train.py"
        data        = <<-EOF
          import json, os, pathlib, random, time

          step, slope = 0, 0.0
          if path := os.environ.get("RX_CHECKPOINT_PATH"):
              step, slope = json.loads(pathlib.Path(path).read_text())
              print("resumed at step", step)

          while step < 300:
              x = random.random()
              slope -= 0.1 * (slope * x - 3 * x) * x
              step += 1
              print(f"step {step}: slope {slope:.3f}")

              file = pathlib.Path(os.environ["RX_CHECKPOINT_DIR"], f"step-{step}.tmp")
              file.write_text(json.dumps([step, slope]))
              file.rename(file.with_suffix(".json"))  # so that it is never half written
              time.sleep(2)
        EOF
      }

      resources {
        cpu    = 50
        memory = 64
      }
    }
  }
}
