#!/usr/bin/env bash
# compile.sh OUTPUT PACKAGE [ORT_DIR] builds one program and shows a single progress line. With ORT_DIR it downloads
# ONNX Runtime and libvips into that directory at the same time.
set -euo pipefail

[ $# = 2 ] || [ $# = 3 ] || { echo "usage: compile.sh OUTPUT PACKAGE [ORT_DIR]" >&2; exit 1; }
readonly output=$1 package=$2 ort_dir=${3:-}

# Let the compiler trade memory for time. Only the largest packages come near the limit.
export GOGC=${GOGC:-1000} GOMEMLIMIT=${GOMEMLIMIT:-1500MiB}

# concurrently A B runs two functions and fails if either does. Unlike a background job, a pipeline receives Ctrl-C.
concurrently() { { "$1" >&3 | "$2" </dev/null; } 3>&1; }

get_ort() {
	[ -n "$ort_dir" ] || return 0
	"$(dirname "$0")/onnxruntime/get.sh" "$ort_dir"
	"$(dirname "$0")/libvips/get.sh" "$ort_dir"
}

# The go command downloads GOMAXPROCS modules at a time.
get_modules() { GOMAXPROCS=16 go list -deps "$package" >/dev/null; }

compile_stdlib() { go build -v net/http encoding/json encoding/xml html/template log/slog runtime/pprof; }

compile() {
	# go build compiles nothing until it has every module, so a first build starts on the standard library meanwhile.
	[ -e "$output" ] || concurrently get_modules compile_stdlib
	# -w omits the tables that only debuggers read; stack traces and profiles do not need them.
	go build -v -ldflags=-w -o "$output" "$package"
}

# progress condenses routine output into one line and passes everything else through. A terminal sees the line
# redrawn; a log gets it every 30 seconds.
progress() {
	local line status modules=0 packages=0 ort='' erase='' logged=0
	[ ! -t 1 ] || erase=$'\r\e[K'
	while IFS= read -r line; do
		case $line in
		'go: downloading '*) modules=$((modules + 1)) ;;
		'ort: downloading '* | 'ort: '*' MiB unpacked') ort=', getting ONNX Runtime' ;;
		'ort: '*', hash checked, '*) ort='' ;;
		'' | *[!A-Za-z0-9._/~-]*) printf '%s%s\n' "$erase" "$line" ;;
		*) packages=$((packages + 1)) ;;
		esac
		status="build: $SECONDS s, $modules modules fetched, $packages packages compiled$ort"
		if [ -t 1 ]; then
			printf '%s%s' "$erase" "$status"
		elif ((SECONDS - logged >= 30)); then
			echo "$status"
			logged=$SECONDS
		fi
	done
	printf '%s' "$erase"
}

concurrently get_ort compile 2>&1 | progress
echo "build: $output in $SECONDS s"
