#!/usr/bin/env bash
# release.sh DIR replaces DIR with a release of the checkout in the current directory. Downloads stay in DIR-cache.
set -euo pipefail
source "$(dirname "$0")/common.sh"

[ $# = 1 ] || die "usage: release.sh DIR"
readonly cache=$1-cache out=$work/release
mkdir -p "$cache" "$out"
version=$("$tools/release/version.sh")

"$tools/install/npm.sh" build/onnxruntime "$cache/onnxruntime"
readonly ort=$cache/onnxruntime/node_modules/onnxruntime-node
(cd "$ort/bin/napi-v6" && sha256sum --check --quiet "$tools/build/onnxruntime/SHA256SUMS")
ort_version=$(sed -n 's/.*"onnxruntime-node": "\(.*\)".*/\1/p' "$tools/build/onnxruntime/package.json")
vips_version=$(sed -n 's/.*linux-x64": "\(.*\)".*/\1/p' "$tools/build/libvips/package.json")

# The npm package lacks the licence and the notices that must accompany the library. The Python package has them.
grep -q "^onnxruntime==$ort_version " "$tools/build/onnxruntime/notices.txt" ||
	die "tools/build/onnxruntime/notices.txt does not pin ONNX Runtime $ort_version: update it"
if ! cmp -s "$tools/build/onnxruntime/notices.txt" "$cache/wheel/installed.txt"; then
	rm -rf "$cache/wheel"
	python3 -m pip download --quiet --no-deps --only-binary :all: --python-version 3.12 --require-hashes \
		--platform manylinux_2_28_x86_64 --requirement "$tools/build/onnxruntime/notices.txt" --dest "$cache/wheel"
	python3 -m zipfile --extract "$cache"/wheel/*.whl "$cache/wheel"
	cp "$tools/build/onnxruntime/notices.txt" "$cache/wheel/installed.txt"
fi

for arch in amd64 arm64; do
	name=rxvision_${version}_linux_$arch
	tree=$work/$name
	compile $arch "$version" "$(git rev-parse HEAD)" "$tree/bin/rxvision"

	echo "release: packaging $name"
	install -D -m 644 -t "$tree/lib" "$ort/bin/napi-v6/linux/${arch/amd64/x64}/libonnxruntime.so.1"
	"$tools/build/libvips/get.sh" "$tree/lib" "${arch/amd64/x64}" "$tree/doc/licenses/sharp-libvips"
	install -m 644 -t "$tree/doc/licenses/sharp-libvips" "$tools/build/libvips/SOURCE.md" /usr/share/common-licenses/{LGPL-3,GPL-3,MPL-1.1}
	install -D -m 644 -t "$tree/examples" examples/fashion/fashion.onnx
	install -m 644 -t "$tree/examples" "$tools/release/Containerfile.cuda"
	install -m 644 examples/fashion/images/0000-9.png "$tree/examples/boot.png"
	install -D -m 644 -t "$tree/doc/licenses/fashion-mnist" examples/fashion/images/README.md
	install -D -m 644 -t "$tree/doc/licenses/imagenet-demo" examples/imagenet/README.md
	git ls-files -z jobs monitoring ':!*.go' ':!*/testdata/*' ':!jobs/templates' |
		pack --null --files-from - -c | tar -x -C "$tree/examples"
	install -D -m 644 -t "$tree/doc" LICENSE CHANGELOG.md
	install -D -m 644 -t "$tree/doc/licenses/console" server/console/dist/licenses.txt
	install -D -m 644 -t "$tree/doc/licenses/onnxruntime" "$cache"/wheel/onnxruntime/{LICENSE,ThirdPartyNotices.txt}
	for_arch $arch out/tools/licences -texts "$tree/doc/licenses" -sbom "$out/$name.cdx.json" -version "$version" \
		-ort-library "$tree/lib/libonnxruntime.so.1" -ort-version "$ort_version" \
		-vips-library "$tree/lib/libvips.so.42" -vips-version "$vips_version" ./cmd/rxvision >"$tree/doc/THIRD_PARTY.md"

	pack -C "$work" -c "$name" | gzip -n >"$out/$name.tar.gz"
	"$tools/release/deb.sh" "$tree" "$version" $arch "$out/rxvision_${version}_$arch.deb"
done

"$tools/release/wheels.sh" "$version" "$out"
"$tools/release/image.sh" "$version" "$cache" "$out/rxvision_${version}_oci.tar" "$out"/*.deb
"$tools/release/notes.sh" "$version" >"$out/RELEASE_NOTES.md"
(cd "$out" && sha256sum -- * >"$work/SHA256SUMS" && mv "$work/SHA256SUMS" .)

rm -rf "$1"
mv "$out" "$1"
echo "release: $version is in $1 after $SECONDS s"
