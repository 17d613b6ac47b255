# Serves a GGUF file with your own build of llama.cpp's server, behind the gateway's OpenAI API. Without such a build,
# `rxvision model deploy chat model.gguf` needs no job file.
#
#   rxvision model push chat model.gguf
#   rxvision job run -var llama_server="$(command -v llama-server)" -var file=model.gguf jobs/examples/llama.nomad.hcl
variable "llama_server" { default = "/usr/local/bin/llama-server" }
variable "model" { default = "chat" } # or chat@ALIAS, chat:VERSION
variable "file" { default = "model.gguf" }

job "llama" {
  group "serve" {
    update {
      canary            = 1 # start the new replica before the old one drains
      auto_promote      = true
      min_healthy_time  = "1s"
      healthy_deadline  = "10m"
      progress_deadline = "15m"
    }

    task "llama" {
      driver = "raw_exec" # or exec, if the program is in a system directory or in the agent's --host-path

      meta {
        rx_model          = var.model
        rx_model_protocol = "openai"
        rx_model_engine   = "llama.cpp"
        rx_model_slots    = "4"
      }

      config {
        command = var.llama_server
        args = [
          "--model", "${RXVISION_MODEL_DIR}/${var.file}", "--alias", "${RX_MODEL_NAME}",
          "--host", "${RX_MODEL_HOST}", "--port", "${RX_MODEL_PORT}",
          "--parallel", "${RX_MODEL_SLOTS}", "--ctx-size", "8192", # the slots divide the context
          "--cache-ram", "128", # MiB of finished prompts; the default is 8192
          "--threads-http", "8", # more than the slots, so that health checks get through
          "--threads", "1", # raise it together with cpu
          "--no-ui",
        ]
      }

      resources {
        cpu    = 1000
        memory = 1024 # the weights, the context, --cache-ram and about 300 MiB
      }
    }
  }
}
