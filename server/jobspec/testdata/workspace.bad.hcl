job "bad" {
  meta { rx_after = "prepare" }

  group "without-checkpoints" {
    meta {
      rx_code          = "folder/a@0123456789abcdef"
      rx_stuck_restart = "true"
    }
    task "t" {
      driver = "exec"
      config { command = "true" }
    }
  }

  group "values" {
    meta {
      rx_checkpoint = "true"
      rx_code       = "./src"
      rx_python     = "../requirements.txt"

      rx_python_extras  = "train a]b"
      rx_python_version = "/usr/bin/python3"
      rx_python_with    = "[\"--index-url=http://other\"]"
      rx_resume     = "earlier"
      rx_data       = "../../up=job/a a=job/a a=job/b b=gs://bucket c=s3://bucket?aws_access_key_secret=hidden"
    }
    task "t" {
      driver = "docker"
      config { image = "python" }
    }
  }

  group "model" {
    meta {
      rx_checkpoint = "true"
      rx_code       = "folder/code@0123456789abcdef"
      rx_python     = "requirements.txt"
    }
    task "t" {
      driver = "onnx"
      config {
        model = "m"
      }
      template {
        data        = "a"
        destination = "local/a"
        change_mode = "script"
        change_script {
          command = "/bin/true"
        }
      }
    }
  }
}
