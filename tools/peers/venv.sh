#!/usr/bin/env bash
# venv.sh PEER DIR installs a peer's requirements.txt in the virtual environment DIR, unless it is already there.
set -euo pipefail

[ $# = 2 ] || { echo "usage: venv.sh PEER DIR" >&2; exit 1; }
requirements=$(dirname "$0")/$1/requirements.txt
if ! cmp -s "$requirements" "$2/installed.txt"; then
	echo "$1: installing pinned packages with pip" >&2
	python3 -m venv --clear "$2" >&2 || { echo "$1: install Python 3.11 or later with venv (Debian: python3-venv)" >&2; exit 1; }
	"$2/bin/pip" install --quiet --disable-pip-version-check --requirement "$requirements" >&2
	cp "$requirements" "$2/installed.txt"
fi
