#!/usr/bin/env bash
# prepare.sh DIR writes a package of out/bin/rxvision for the images that the tests build.
# Unlike a release, the package lacks the licenses of its parts, so it is only for tests.
set -euo pipefail

tree=$1/tree
rm -rf "$tree"
install -D -t "$tree/bin" out/bin/rxvision
install -D "$RXVISION_ORT_LIBRARY" "$tree/lib/libonnxruntime.so.1"
install -m 644 -t "$tree/lib" out/lib/libvips.so.42
mkdir "$tree/examples" "$tree/doc"
cp -r jobs monitoring "$tree/examples"
tools/release/deb.sh "$tree" 0.0.0-test amd64 "$1/rxvision_0.0.0-test_amd64.deb"
rm -r "$tree"
