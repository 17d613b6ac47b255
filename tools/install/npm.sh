#!/usr/bin/env bash
# npm.sh NAME DIR installs the packages pinned in tools/NAME/package-lock.json into DIR/node_modules, unless they
# are already installed. npm verifies each package's integrity hash. Install scripts are never run.
set -euo pipefail

[ $# = 2 ] || { echo "usage: npm.sh NAME DIR" >&2; exit 1; }
from=$(cd "$(dirname "$0")/../$1" && pwd)
if cmp -s "$from/package-lock.json" "$2/installed.json"; then exit 0; fi
command -v npm >/dev/null || { echo "$1: npm not found: install Node 20 or later" >&2; exit 1; }
mkdir -p "$2"
rm -f "$2/installed.json"
cp "$from/package.json" "$from/package-lock.json" "$from/.npmrc" "$2/"
echo "$1: installing pinned packages with npm"
start=$SECONDS
(cd "$2" && npm ci --ignore-scripts --no-audit --no-fund --loglevel error)
cp "$from/package-lock.json" "$2/installed.json"
echo "$1: $2 in $((SECONDS - start)) s"
