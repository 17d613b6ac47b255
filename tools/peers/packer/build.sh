#!/usr/bin/env bash
# build.sh OUTPUT builds the pinned Packer, the last version under the MPL. Of its bundled plugins, only the builders
# amazon-ebs and qemu remain, which saves downloading and compiling the libraries of Azure, Google and VMware.
set -euo pipefail

[ $# = 1 ] || { echo "usage: build.sh OUTPUT" >&2; exit 1; }
output=$(realpath --canonicalize-missing "$1")
readonly copy=$output-source
cd "$(dirname "$0")"
echo "packer: building it from its pinned modules; this takes a few minutes"
go mod download github.com/hashicorp/packer
module=$(go list -m -f '{{.Dir}}' github.com/hashicorp/packer)

rm -rf "$copy"
mkdir -p "$copy"
trap 'rm -rf "$copy"' EXIT
tar -C "$module" --exclude=./website --exclude=test-fixtures --exclude=testdata --mode=u+w -c . | tar -C "$copy" -x
cd "$copy"
sed -i -E '/amazonebsbuilder|qemubuilder|packersdk/! { /^\t\w+ "github.com\/hashicorp\/packer-plugin-|": +new\(/d }' \
	command/vendored_plugins.go
# Packer mostly waits for other programs, so optimizing it would not repay the longer build.
GOGC=${GOGC:-400} go build -buildvcs=false -gcflags='all=-N -l -dwarf=false' -gcflags=std= -ldflags=-w -o "$output" .
echo "packer: built in $SECONDS s"
