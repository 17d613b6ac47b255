#!/usr/bin/env bash
# bench.sh times run.sh until its first answer through HAProxy, five times. All programs are built beforehand.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tools/bench/targets.sh

for run in 1 2 3 4 5; do
	start=${EPOCHREALTIME/./}
	exec 3< <(exec setsid tools/platform/run.sh)
	platform=$!
	status=0
	grep -q 'first answer' <&3 || status=$?
	elapsed=$((${EPOCHREALTIME/./} - start))
	kill -TERM -- "-$platform" || true
	cat <&3 >/dev/null # until all processes have ended
	[ "$status" = 0 ] || exit "$status"
	report "jobs/platform to the first answer, run $run" $((elapsed / 1000)) 60
done
print_misses
