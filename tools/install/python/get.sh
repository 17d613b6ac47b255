#!/usr/bin/env bash
# get.sh REQUIREMENTS DIR creates a Python environment in DIR with the libraries in REQUIREMENTS, unless it has them.
# PYTHON selects the interpreter. The programs in DIR also work if it is mounted elsewhere.
set -euo pipefail

[ $# -eq 2 ] || { echo "usage: get.sh REQUIREMENTS DIR" >&2; exit 1; }
if ! cmp -s "$1" "$2/installed.txt"; then
	echo "python: installing the packages of $1 in $2"
	"${PYTHON:-python3}" -m venv --clear "$2"
	"$2/bin/python" -m pip install --quiet --disable-pip-version-check uv==0.13.15
	echo 'relocatable = true' >>"$2/pyvenv.cfg"
	"$2/bin/uv" pip install --python "$2/bin/python" --requirement "$1"
	cp "$1" "$2/installed.txt"
fi
