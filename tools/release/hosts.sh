#!/usr/bin/env bash
# hosts.sh DIR PROGRAM COMMIT prepares what `make test-hosts` needs:
#
#   DIR/debian                a minimal Debian with systemd, Python and ssh
#   DIR/files/rxvision.deb    the package, with the program and the libraries in out/
#   DIR/files/previous.deb    the package of the previous release, whose PROGRAM was built from COMMIT
#   DIR/files/nvml.so         a stand-in for NVIDIA's driver
set -euo pipefail
source "$(dirname "$0")/common.sh"

[ $# = 3 ] || die "usage: hosts.sh DIR PROGRAM COMMIT"
[ "$(id -u)" = 0 ] || die "booting hosts needs root"
mkdir -p "$1/files"
[ -e "$1/debian/usr/bin/ssh" ] || rm -rf "$1/debian" # from an older version of this script
minimal_debian "$1/debian" python3 python3-pip nftables ca-certificates openssh-client

install -D -t "$work/bin" out/bin/rxvision
install -D -m 644 -t "$work/lib" out/lib/{libonnxruntime.so.1,libvips.so.42}
install -D -m 644 -t "$work/examples" examples/fashion/fashion.onnx
install -m 644 examples/fashion/images/0000-9.png "$work/examples/boot.png"
install -D -m 644 -t "$work/doc" LICENSE
"$tools/release/deb.sh" "$work" "$("$tools/release/version.sh")" "$(go env GOHOSTARCH)" "$1/files/rxvision.deb"
previous_package "$2" "$3" "$work" "$1/files/previous.deb"
gcc -shared -fPIC -o "$1/files/nvml.so" agent/gpu/testdata/fake_nvml.c
