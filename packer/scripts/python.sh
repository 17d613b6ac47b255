#!/usr/bin/env bash
# python.sh installs the pinned MLflow and Feast in /opt.
set -euo pipefail

cd "$UPLOAD"
export UV_NO_CACHE=1 PIP_NO_CACHE_DIR=1
export UV_COMPILE_BYTECODE=1 # the services cannot write to /opt, so they would compile their libraries at every start
bash get.sh requirements.txt /opt/feast
# MLflow gets the same clients for S3 and PostgreSQL as Feast.
{ cat mlflow-requirements.txt && grep -E '^(boto3|psycopg)==' requirements.txt; } >mlflow.txt
bash get.sh mlflow.txt /opt/mlflow
