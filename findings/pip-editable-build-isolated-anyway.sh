#!/usr/bin/env bash
# pip 23.0.1 (Debian 12's) with setuptools 84.2.1: `pip install --no-build-isolation -e .` builds a project that has only
# a setup.py in isolation after all. pip calls `setup.py develop`, which starts pip again without the flag. A setup.py
# that imports an installed package, as PyTorch's extensions do, then fails with "No module named". With
# PIP_USE_PEP517=1, the same command succeeds. Needs Python 3.11.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv --without-pip env
python3 -m pip --python env/bin/python install --quiet --no-compile pip==23.0.1 setuptools==84.2.1 six==1.17.0

mkdir project
echo 'import six, setuptools; setuptools.setup(name="kernels", version="1", py_modules=[])' >project/setup.py
install() { env/bin/pip install --no-build-isolation -e project 2>&1; }
if output=$(install); then
	echo "changed: the installation succeeds"
	exit 1
fi
grep -m 1 "No module named 'six'" <<<"$output"
PIP_USE_PEP517=1 install | grep 'Successfully installed kernels'
echo "as described"
