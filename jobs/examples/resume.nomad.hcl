# Fits a line, slowly, and continues from its last checkpoint after a stop. It needs python3 on the node.
# The console draws its curves.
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
          from scalars import add_scalar

          step, slope = 0, 0.0
          if path := os.environ.get("RX_CHECKPOINT_PATH"):
              step, slope = json.loads(pathlib.Path(path).read_text())
              print("resumed at step", step)

          while step < 300:
              x = random.random()
              slope -= 0.1 * (slope * x - random.gauss(3 * x, 0.5)) * x
              step += 1
              print(f"step {step}: slope {slope:.3f}")
              add_scalar("loss", (slope - 3) ** 2 / 3, step)
              add_scalar("slope", slope, step)

              file = pathlib.Path(os.environ["RX_CHECKPOINT_DIR"], f"step-{step}.tmp")
              file.write_text(json.dumps([step, slope]))
              file.rename(file.with_suffix(".json"))  # so that it is never half written
              time.sleep(2 if step > 20 else 0)
        EOF
      }

      # A real training uses torch.utils.tensorboard. This writes the same format, so that the job needs no packages.
      template {
        destination = "local/scalars.py"
        data        = <<-EOF
          import os, struct, time

          PATH = os.path.join(os.environ["RX_CHECKPOINT_DIR"], f"events.out.tfevents.{int(time.time())}")

          def with_checksum(data):
              crc = 0xFFFFFFFF
              for byte in data:
                  crc ^= byte
                  for _ in range(8):
                      crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
              crc ^= 0xFFFFFFFF
              return data + struct.pack("<I", ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF)

          def varint(n):
              return bytes([n]) if n < 128 else bytes([n & 127 | 128]) + varint(n >> 7)

          def field(number, data):
              return varint(number << 3 | 2) + varint(len(data)) + data

          def add_scalar(tag, value, step):
              summary = field(1, field(1, tag.encode()) + struct.pack("<Bf", 0x15, value))
              event = struct.pack("<BdB", 0x09, time.time(), 0x10) + varint(step) + field(5, summary)
              with open(PATH, "ab") as file:
                  file.write(with_checksum(struct.pack("<Q", len(event))) + with_checksum(event))
        EOF
      }

      resources {
        cpu    = 50
        memory = 64
      }
    }
  }
}
