# Generated from jobs/templates/addon-mlflow.nomad.hcl.tmpl by `go generate ./jobs`. DO NOT EDIT.

# MLflow with SQLite, as `rxvision mlflow start` submits it. See docs/models/use-mlflow.md.

variable "node_pool" {
  description = "node pool in which the job runs"
  default     = "default"
}

variable "memory" {
  description = "memory for the job, in MiB"
  default     = 1024
}

variable "team_share" {
  description = "part of MLflow's space that one namespace may use, in percent"
  default     = 33
}

locals {
  packages = <<-EOF
    aiohappyeyeballs==2.7.1
    aiohttp==3.14.5
    aiosignal==1.4.0
    alembic==1.20.1
    annotated-doc==0.0.7
    annotated-types==0.8.0
    anyio==4.16.0
    attrs==26.1.0
    blinker==1.9.0
    cachetools==7.3.6
    certifi==2026.10.19.post1
    cffi==2.1.1
    charset-normalizer==3.5.3
    click==8.5.1
    cloudpickle==3.1.3
    cryptography==50.0.2
    databricks-sdk==0.180.0
    fastapi==0.168.5
    flask==3.1.3
    flask-cors==6.0.5
    frozenlist==1.8.0
    gitdb==4.0.12
    gitpython==3.2.1
    google-auth==2.63.7
    graphene==3.4.3
    graphql-core==3.2.14
    graphql-relay==3.2.0
    h11==0.16.0
    huey==3.5.5
    idna==3.22
    importlib-metadata==10.2.0
    itsdangerous==2.2.0
    jinja2==3.1.6
    lazy-importer==0.1.0
    mako==1.4.3
    markupsafe==3.0.4
    mlflow==3.18.2
    multidict==7.3.0
    opentelemetry-api==1.46.2
    opentelemetry-proto==1.46.2
    opentelemetry-sdk==1.46.2
    opentelemetry-semantic-conventions==0.67b2
    packaging==26.4
    propcache==0.5.4
    protobuf==7.37.1
    pyasn1==0.6.5
    pyasn1-modules==0.4.2
    pycparser==3.12
    pydantic==2.14.4
    pydantic-core==2.50.5
    python-dateutil==2.9.0.post0
    python-dotenv==1.2.5
    python-multipart==0.0.37
    pyyaml==6.0.5
    requests==2.34.2
    six==1.17.0
    smmap==5.0.3
    sqlalchemy==2.1.10
    sqlparse==0.6.1
    starlette==1.11.2
    typing-extensions==4.16.0
    typing-inspection==0.4.5
    urllib3==2.8.1
    uvicorn==0.58.0
    werkzeug==3.1.9
    yarl==1.25.1
    zipp==4.1.2
    numpy==2.4.6
  EOF
}

job "mlflow" {
  namespace = "rxvision-system"
  node_pool = var.node_pool
  priority  = 90

  update {
    max_parallel = 0 # no deployment: there is one allocation, and its first installation may take long
  }

  group "mlflow" {
    meta {
      rx_checkpoint           = "true"
      rx_checkpoint_continue  = "true"
      rx_checkpoint_keep      = "10"
      rx_checkpoint_retention = "87600h"
      rx_scratch              = "live"
      rx_preemptible          = "false"
      rx_preempt_grace        = "2m"

      # MLflow also depends on large libraries that only its clients need.
      rx_python_version = ">=3.11"
      rx_python_setup   = "pip install -q --no-deps --no-compile --only-binary :all: ${replace(local.packages, "\n", " ")}"
    }

    # No port is published. The servers connect through the node's agent.
    network {
      mode = "bridge"
    }

    restart {
      attempts = 3
      interval = "10m"
      delay    = "5s"
      mode     = "fail"
    }

    reschedule {
      delay          = "5s"
      delay_function = "exponential"
      max_delay      = "1m"
      unlimited      = true
    }

    task "mlflow" {
      driver = "exec"

      config {
        command = "python3"
        args    = ["-B", "-u", "${NOMAD_TASK_DIR}/run_mlflow.py"]
      }

      dynamic "template" {
        for_each = ["supervise.py", "run_mlflow.py", "mlflow_shares.py"]
        content {
          destination = "local/${template.value}"
          data        = file(template.value)
        }
      }

      resources {
        cpu    = 200
        memory = var.memory
      }

      env {
        TEAM_SHARE                         = var.team_share
        MLFLOW_TRACKING_URI                = "http://127.0.0.1:5000"
        MLFLOW_DISABLE_TELEMETRY           = "true"
        MLFLOW_MODEL_CATALOG_URI           = ""
        MLFLOW_SERVER_ENABLE_JOB_EXECUTION = "false"
      }
    }
  }
}
