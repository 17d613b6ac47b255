#!/usr/bin/env bash
# perf-analyzer.sh DIR installs Triton's load generator as DIR/perf_analyzer, unless it is already there. It supports
# only x86-64. The program needs glibc 2.38, so on older systems it runs with the libraries of conda-forge.
set -euo pipefail

[ $# = 1 ] || { echo "usage: perf-analyzer.sh DIR" >&2; exit 1; }
package=perf-analyzer==2.60.0
mkdir -p "$1"
dir=$(cd "$1" && pwd)
if [ "$(cat "$dir/installed.txt" 2>/dev/null)" = $package ]; then exit 0; fi

echo "perf-analyzer: installing $package with pip"
rm -rf "$dir/wheel"
python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore --no-deps --only-binary :all: \
	--platform manylinux_2_38_x86_64 --target "$dir/wheel" $package
program=$dir/wheel/perf_analyzer/bin/perf_analyzer
loader=
if ! "$program" --version >/dev/null 2>&1; then
	"$(dirname "$0")/../../install/conda.sh" sysroot_linux-64=2.39 "$dir/libc"
	"$(dirname "$0")/../../install/conda.sh" libstdcxx=15.1.0 "$dir/libstdcxx"
	libc=$dir/libc/x86_64-conda-linux-gnu/sysroot/lib64
	loader="'$libc/ld-linux-x86-64.so.2' --library-path '$libc:$dir/libstdcxx/lib:/usr/lib/x86_64-linux-gnu'"
fi
printf '#!/bin/sh\nexec %s "$@"\n' "$loader '$program'" >"$dir/perf_analyzer"
chmod +x "$dir/perf_analyzer"
echo $package >"$dir/installed.txt"
