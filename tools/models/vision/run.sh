#!/usr/bin/env bash
# run.sh SCRIPT ARG... runs one of the Python scripts in this folder, without telemetry. Run `make python` first.
set -euo pipefail

[ $# -ge 2 ] || { echo "usage: run.sh SCRIPT ARG..." >&2; exit 1; }
here=$(cd "$(dirname "$0")" && pwd)
out=$here/../../../out
mkdir -p "$out/models/ultralytics"
export HF_HUB_DISABLE_TELEMETRY=1 ORT_DISABLE_TELEMETRY=1
export YOLO_OFFLINE=true YOLO_CONFIG_DIR=$out/models/ultralytics YOLO_VERBOSE=false YOLO_AUTOINSTALL=false
exec "$out/tools/python/bin/python" -B "$here/$1.py" "${@:2}"
