#!/usr/bin/env bash
# quick.sh COMMAND... runs a command with the compiler flags of `make run` and `make test`, so that the go commands in
# it share their cache. Example: tools/build/quick.sh go test ./gateway
#
# The flags omit the tables that only debuggers read, and turn off inlining outside the request path. Releases and
# benchmarks do not use them.
set -euo pipefail

readonly module=github.com/rxvision/rxvision
readonly request_path=(
	std github.com/klauspost/... golang.org/x/image/...
	"$module"/{gateway,worker,server/runs/tfevents,internal/{inference,transport,bufpool,protowalk}}/...
)

GOFLAGS="$(go env GOFLAGS) -trimpath -ldflags=-w '-gcflags=all=-dwarf=false -l'"
for packages in "${request_path[@]}"; do
	GOFLAGS+=" -gcflags=$packages=-dwarf=false"
done
export GOFLAGS
export CGO_CFLAGS='-O2 -Wno-deprecated-declarations' # go-nvml wraps deprecated functions

exec "$@"
