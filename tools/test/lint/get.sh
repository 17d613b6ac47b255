#!/usr/bin/env bash
# get.sh OUTPUT installs the version of golangci-lint that go.mod pins: from conda-forge if micromamba is installed,
# and otherwise by building it, which takes two minutes.
set -euo pipefail

[ $# = 1 ] || { echo "usage: get.sh OUTPUT" >&2; exit 1; }
output=$(realpath -m "$1")
module=github.com/golangci/golangci-lint/v2
cd "$(dirname "$0")"
version=$(go list -m -f '{{.Version}}' $module)

mkdir -p "${output%/*}"
if command -v micromamba >/dev/null && ../../install/conda.sh "golangci-lint=${version#v}" "$output-conda"; then
	install "$output-conda/bin/golangci-lint" "$output"
else
	echo "lint: building golangci-lint $version from its pinned modules"
	go build -ldflags=-w -o "$output" $module/cmd/golangci-lint
fi
