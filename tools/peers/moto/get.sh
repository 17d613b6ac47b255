#!/usr/bin/env bash
# get.sh DIR installs moto, a simulator of the AWS API, in the virtual environment DIR, unless it is already there.
# It prints the path of moto_server.
set -euo pipefail

[ $# = 1 ] || { echo "usage: get.sh DIR" >&2; exit 1; }
"$(dirname "$0")/../venv.sh" moto "$1"
echo "$(cd "$1" && pwd)/bin/moto_server"
