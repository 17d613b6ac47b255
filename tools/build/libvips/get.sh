#!/usr/bin/env bash
# get.sh DIR [x64|arm64 [NOTICES]] installs the pinned libvips as DIR/libvips.so.42, unless it is already up to date.
# With NOTICES, it also writes the versions and licences of the libraries in that file to this directory.
#
# The build is that of the sharp project: one file with all decoders, which needs only glibc 2.28 and libstdc++.
set -euo pipefail

die() { echo "libvips: $*" >&2; exit 1; }
sha256() { sha256sum "$1" | cut -d' ' -f1; }

[ $# -ge 1 ] || die "usage: get.sh DIR [x64|arm64 [NOTICES]]"
here=$(cd "$(dirname "$0")" && pwd)
lib=$1/libvips.so.42
cpu=${2:-$(uname -m | sed 's/x86_64/x64/; s/aarch64/arm64/')}
want=$(awk -v cpu="$cpu" '$2 == cpu { print $1 }' "$here/SHA256SUMS")
if [ -f "$lib" ] && [ "$(sha256 "$lib")" = "$want" ] && [ $# -lt 3 ]; then exit 0; fi
if [ "$(uname -s)" != Linux ] || [ -z "$want" ] || ! command -v npm >/dev/null; then
	[ $# = 1 ] || die "cannot download the library for $cpu: it needs Linux and npm"
	echo "libvips: not downloaded, because that needs npm and Linux on x86-64 or ARM; for images, install libvips 8.13 or later"
	exit 0
fi

mkdir -p "$1"
work=$(mktemp -d "$1/.libvips.XXXXXX")
trap 'rm -rf "$work"' EXIT
cp "$here/package.json" "$here/package-lock.json" "$here/.npmrc" "$work/"
(cd "$work" && npm ci --cpu "$cpu" --ignore-scripts --no-audit --no-fund --loglevel error >/dev/null)
package=$work/node_modules/@img/sharp-libvips-linux-$cpu
from=("$package"/lib/libvips-cpp.so.*)
[ -f "${from[0]}" ] || die "npm did not install @img/sharp-libvips-linux-$cpu; check the network"
got=$(sha256 "${from[0]}")
[ "$got" = "$want" ] || die "the library has SHA-256 $got, but SHA256SUMS lists $want; not installing it"
[ $# -lt 3 ] || install -D -m 644 -t "$3" "$package"/{README.md,versions.json}
chmod 0644 "${from[0]}"
mv "${from[0]}" "$lib"
