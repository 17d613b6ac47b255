#!/usr/bin/env bash
# llama.cpp b9222 from conda-forge, in its cpu_mkl build for x86-64, uses no vector instructions newer than SSE3 in its
# own kernels, and has no variants to choose from at run time. Ollama 0.24.0 from the same channel ships the same
# library, ggml, in seven variants. Seen on a CPU with AVX2, which this script needs:
#   libggml-cpu.so: sse3
#   libggml-cpu-haswell.so: sse3 ssse3 avx avx2 fma f16c
set -euo pipefail
grep -qw avx2 /proc/cpuinfo || { echo "this CPU has no AVX2"; exit 1; }
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create -q -y -p "$folder/llama" -c conda-forge llama.cpp=9222=cpu_mkl_h261e0c4_0 >/dev/null
micromamba create -q -y -p "$folder/ollama" -c conda-forge 'ollama=0.24.0=cpu*' >/dev/null

cat >check.py <<'END'
import ctypes, pathlib, sys

prefix, name, variants, want = sys.argv[1:]
files = {file.name: file for file in pathlib.Path(prefix).rglob("libggml-cpu*.so")}
assert len(files) == int(variants), f"changed: the variants are {sorted(files)}"
library = ctypes.CDLL(str(files[name].resolve()))
got = " ".join(f for f in "sse3 ssse3 avx avx2 fma f16c".split() if getattr(library, "ggml_cpu_has_" + f)())
print(f"{name}: {got}")
assert got == want, f"changed: want {want}"
END
python3 check.py llama libggml-cpu.so 1 sse3
LD_LIBRARY_PATH=ollama/lib/ollama python3 check.py ollama libggml-cpu-haswell.so 7 "sse3 ssse3 avx avx2 fma f16c"
echo "as described"
