# Two ranks with three GPUs each, which start together or not at all. They only count steps, so simulated GPUs will do.
# After a preemption they continue from their last checkpoint.
job "gpu-gang" {
  type     = "batch"
  priority = 20

  group "ranks" {
    count = 2

    meta {
      rx_gang       = "true"
      rx_checkpoint = "true"
    }

    task "rank" {
      driver = "raw_exec"

      config {
        command = "/bin/sh"
        args    = ["local/train.sh"]
      }

      template {
        destination = "local/train.sh"
        data        = <<-EOF
          file=$RX_CHECKPOINT_DIR/rank-$RX_GANG_RANK.txt step=0
          if [ -s "$file" ]; then step=$(cat "$file") && echo "resumed at step $step"; fi
          echo "rank $RX_GANG_RANK of $RX_GANG_SIZE has $CUDA_VISIBLE_DEVICES"
          trap 'echo "$step" > "$file"; exit 143' TERM
          while [ "$step" -lt 1800 ]; do step=$((step + 1)) && sleep 1; done
        EOF
      }

      resources {
        cpu    = 50
        memory = 32

        device "nvidia/gpu" { count = 3 }
      }
    }
  }
}
