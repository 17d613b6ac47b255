#!/usr/bin/env bash
# start.sh measures `make run` up to its first results in a copy of the tracked files: once with empty caches for
# Go modules, Go builds and npm, then three times warm. It needs the same free ports as `make run`.
set -euo pipefail
set -m # gives each run its own process group, so that it can be stopped as a whole

work=$(mktemp -d)
group=

stop() {
	[ -n "$group" ] || return 0
	kill -TERM -- "-$group" 2>/dev/null || true
	wait "$group" 2>/dev/null || true
	group=
}
trap 'stop; chmod -R u+w "$work"; rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

# measure NAME TARGET runs `make run` and prints how long the first results took.
measure() {
	local line answered='' start=${EPOCHREALTIME/[.,]/} log=''
	make run >"$work/output" 2>&1 </dev/null &
	group=$!
	while IFS= read -r line; do
		log+=$line$'\n'
		[[ $line != 'first results '* ]] || { answered=${EPOCHREALTIME/[.,]/}; stop; }
		[[ $1 != cold || $line != 'build: '* ]] || echo "$line"
	done <"$work/output"
	[ -n "$answered" ] || { printf 'make run failed:\n%s' "$log" >&2; exit 1; }
	report "make run to the first results, $1" $(((answered - start) / 1000)) "$2"
}

cd "$(dirname "$0")/../.."
. tools/bench/targets.sh
mkdir "$work/src"
mkfifo "$work/output"
git ls-files -z | xargs -0 cp -P --parents -t "$work/src"
PATH=$(go env GOROOT)/bin:$PATH # the toolchain counts as installed, even if it lives in the module cache
export GOCACHE=$work/go-build GOMODCACHE=$work/go-mod npm_config_cache=$work/npm
unset RXVISION_ORT_LIBRARY RXVISION_DATA_DIR MAKEFLAGS MAKELEVEL
cd "$work/src"

measure cold 180
for _ in 1 2 3; do
	measure warm 2
done
print_misses
