job "j" {
  type = "batch"

  group "g" {
    count = 2

    task "alias" {
      driver = "onnx"
      config {
        model = "m@production"
        batch {
          input  = "s3://b/in"
          output = "s3://b/out"
        }
      }
    }

    task "count" {
      driver = "onnx"
      config {
        model = "m:1"
        batch {
          input  = "s3://b/in"
          output = "s3://b/out"
        }
      }
    }

    task "path" {
      driver = "onnx"
      config {
        model = "m:1"
        batch {
          input  = "../in"
          output = "s3://b/out"
        }
      }
    }
  }
}
