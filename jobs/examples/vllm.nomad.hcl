# Serves a model from the Hugging Face Hub with vLLM, behind the gateway's OpenAI API as Qwen/Qwen3-8B.
#
# NOT TESTED: this job needs an NVIDIA GPU, vLLM's image and internet access. Only its syntax is checked.
#
# Each replica downloads the weights. To download them once per node instead, and without a job file, run
# `rxvision model deploy qwen hf://Qwen/Qwen3-8B --gpus 1`.
job "vllm" {
  group "serve" {
    ephemeral_disk {
      size = 30000 # MiB, for the download
    }

    update {
      healthy_deadline  = "30m"
      progress_deadline = "40m"
    }

    task "vllm" {
      driver = "docker"

      meta {
        rx_model          = "Qwen/Qwen3-8B"
        rx_model_source   = "hf://Qwen/Qwen3-8B"
        rx_model_protocol = "openai"
        rx_model_engine   = "vllm"
        rx_model_slots    = "64"
      }

      env {
        HF_HOME                  = "${NOMAD_TASK_DIR}/huggingface"
        HF_HUB_DISABLE_TELEMETRY = "1"
        VLLM_NO_USAGE_STATS      = "1"
      }

      config {
        image              = "vllm/vllm-openai:v0.36.0"
        image_pull_timeout = "20m"
        args = [
          "Qwen/Qwen3-8B", "--served-model-name", "${RX_MODEL_NAME}",
          "--host", "${RX_MODEL_HOST}", "--port", "${RX_MODEL_PORT}",
          "--max-num-seqs", "${RX_MODEL_SLOTS}", "--max-model-len", "16384",
          "--enable-auto-tool-choice", "--tool-call-parser", "hermes", # the parser depends on the model
        ]
      }

      kill_timeout = "30s"

      resources {
        cpu    = 4000
        memory = 32768

        device "nvidia/gpu" {
          count = 1
        }
      }
    }
  }
}
