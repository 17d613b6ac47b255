#!/usr/bin/env bash
# conda.sh PACKAGE=VERSION DIR installs a program from conda-forge in DIR, unless it is already there.
set -euo pipefail

[ $# = 2 ] || { echo "usage: conda.sh PACKAGE=VERSION DIR" >&2; exit 1; }
if [ "$(cat "$2/installed.txt" 2>/dev/null)" = "$1" ]; then exit 0; fi
command -v micromamba >/dev/null || { echo "$1: micromamba not found: install it to get this program from conda-forge" >&2; exit 1; }
echo "$1: installing from conda-forge" >&2
rm -rf "$2"
micromamba create --quiet --yes --prefix "$2" --override-channels --channel conda-forge "$1" >&2
echo "$1" >"$2/installed.txt"
