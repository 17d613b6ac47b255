#!/usr/bin/env bash
# wheels.sh VERSION DIR [OS/ARCH…] writes the client for laptops into DIR, as a wheel for each platform.
set -euo pipefail
source "$(dirname "$0")/common.sh"

[ $# -ge 2 ] || die "usage: wheels.sh VERSION DIR [OS/ARCH...]"
readonly version=$1 out=$2 cli=github.com/rxvision/rxvision/internal/cli
shift 2
# The programs for Linux are static. Go 1.26 needs macOS 12.
declare -A tags=(
	[linux/amd64]=manylinux_2_17_x86_64.musllinux_1_1_x86_64 [linux/arm64]=manylinux_2_17_aarch64.musllinux_1_1_aarch64
	[darwin/amd64]=macosx_12_0_x86_64 [darwin/arm64]=macosx_12_0_arm64
)
[ $# -gt 0 ] || set -- "${!tags[@]}"

export CGO_ENABLED=0 GOFLAGS='-trimpath -buildvcs=false -tags=laptop' GOAMD64=v1 GOARM64=v8.0 GOGC=${GOGC:-400}
for platform; do
	echo "release: building the client for $platform"
	export GOOS=${platform%/*} GOARCH=${platform#*/}
	go build -ldflags="-s -w -X $cli.Version=$version -X $cli.commit=$(git rev-parse HEAD)" -o "$work/rxvision" ./cmd/rxvision
	rm -rf "$work/licenses"
	install -D -m 644 -t "$work/licenses" LICENSE
	out/tools/licences -texts "$work/licenses" ./cmd/rxvision >/dev/null
	python3 "$tools/release/wheel.py" "$work/rxvision" "$work/licenses" "$version" "${tags[$platform]}" "$out"
done
