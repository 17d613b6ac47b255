#!/usr/bin/env bash
# get.sh RXVISION DIR prepares tests of the CUDA provider without a GPU. It supports only x86-64, and fills:
#
#   DIR-wheels  the files of "rxvision runtime download cuda"
#   DIR-real    their installation, with a stub of the driver
#   DIR         the same ONNX Runtime, with stubs (standin.c) of all NVIDIA's libraries, on which models load
set -euo pipefail

[ $# = 2 ] || { echo "usage: get.sh RXVISION DIR" >&2; exit 1; }
[ "$(uname -s)/$(uname -m)" = Linux/x86_64 ] || { echo "cuda: the provider is available only for Linux on x86-64" >&2; exit 1; }
here=$(cd "$(dirname "$0")" && pwd)
"$1" runtime download cuda "$2-wheels" >/dev/null
"$1" runtime install cuda --from "$2-wheels" --dir "$2-real" >/dev/null
real=$(realpath "$2-real")
mkdir -p "$2"
cd "$2"
ln -f "$real"/libonnxruntime* "$real/rxvision-cuda.json" .
provider=libonnxruntime_providers_cuda.so
needed=$(readelf -d "$provider" | sed -n 's/.*NEEDED.*\[\(libcu.*\)\]/\1/p')
for library in $needed libcudnn.so.9; do
	# Generate a weak no-op for every symbol that the provider imports. standin.c overrides some of them.
	{
		nm -D --undefined-only "$provider" | sed -n "s/.* \(.*\)@$library\$/\1/p"
		# The driver's symbols carry no version.
		[ "$library" != libcuda.so.1 ] || nm -D --undefined-only "$provider" | sed -n 's/.* \(cu[A-Z][^@]*\)$/\1/p'
		[ "$library" != libcudnn.so.9 ] || strings "$provider" | grep -E '^cudnn[A-Z][A-Za-z0-9_]+$' | sort -u # resolved at run time
	} | sed 's/.*/__attribute__((weak)) long &(void) { return 0; }/' >nothing.c
	echo "$library { global: *; };" >versions.map
	cc -shared -fPIC -O1 -o "$library" -Wl,-soname,"$library" -Wl,--version-script=versions.map nothing.c "$here/standin.c"
done
rm nothing.c versions.map
ln -f libcuda.so.1 "$real"
