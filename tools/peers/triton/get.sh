#!/usr/bin/env bash
# get.sh DIR installs the real Triton Inference Server in DIR, unless it is already there, and prints the path of
# DIR/tritonserver, which takes Triton's own arguments. Its only backend is Python, with NumPy, Pillow, OpenCV and
# ONNX Runtime. It needs no GPU.
set -euo pipefail

[ $# = 1 ] || { echo "usage: get.sh DIR" >&2; exit 1; }
requirements=$(dirname "$0")/requirements.txt
mkdir -p "$1"
dir=$(cd "$1" && pwd)
if ! cmp -s "$requirements" "$dir/installed.txt"; then
	# The backend embeds the interpreter, so it needs Python's shared library.
	read -r version library < <(python3 -c 'import sysconfig as s; print(s.get_python_version(), s.get_config_var("LIBDIR"))')
	case $version in
	3.11 | 3.12) ;;
	*) echo "triton: python3 is version $version: install Python 3.11 or 3.12" >&2 && exit 1 ;;
	esac
	[ -e "$library/libpython$version.so.1.0" ] ||
		{ echo "triton: $library/libpython$version.so.1.0 not found: install it (Debian: libpython$version)" >&2; exit 1; }

	echo "triton: installing pinned packages with pip" >&2
	rm -rf "$dir/backends"
	python3 -m venv --clear --without-pip "$dir/venv"
	packages=venv/lib/python$version/site-packages
	python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore --no-deps --no-compile \
		--only-binary :all: --target "$dir/$packages" --requirement "$requirements" >&2
	triton=$dir/$packages/pytriton/tritonserver
	mkdir -p "$dir/backends/python"
	ln "$triton"/backends/python/* "$triton/python_backend_stubs/$version"/* "$dir/backends/python"
	cat >"$dir/tritonserver" <<-END
		#!/bin/sh
		dir=\$(dirname "\$(readlink -f "\$0")")
		export LD_LIBRARY_PATH="\$dir/$packages/nvidia_pytriton.libs:$library"
		# The embedded interpreter ignores PYTHONPATH. It uses the packages of the first python3 on PATH.
		export PATH="\$dir/venv/bin:\$PATH" ORT_DISABLE_TELEMETRY=1
		exec "\$dir/$packages/pytriton/tritonserver/bin/tritonserver" --backend-directory "\$dir/backends" "\$@"
	END
	chmod +x "$dir/tritonserver"
	cp "$requirements" "$dir/installed.txt"
fi
echo "$dir/tritonserver"
