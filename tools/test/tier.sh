#!/usr/bin/env bash
# tier.sh TIER ARGUMENT... runs `go test` in a tier, which package rxtest defines, and summarizes the results. With
# CI=true, a skip that test/repo/skips.txt does not list is a failure. Otherwise, the quick tier reuses the results of
# unchanged packages; see rxtest.NoCache.
set -euo pipefail

export RXVISION_TEST_TIER=$1 RXVISION_TEST_RUN=$EPOCHREALTIME
shift
if [ "$RXVISION_TEST_TIER" != quick ] || [ "${CI:-}" = true ]; then
	set -- -count=1 "$@"
fi
gotestsum() { go tool -modfile=tools/test/gotestsum/go.mod gotestsum "$@"; }
events=$(mktemp)
trap 'rm -f "$events"' EXIT

# The compiler yields to running tests, and trades memory for time.
status=0
gotestsum --format pkgname --format-icons text --format-hide-empty-pkg --hide-summary skipped --jsonfile "$events" \
	--raw-command -- go test -json -vet=off -toolexec 'nice env GOGC=400 GOMEMLIMIT=3GiB' "$@" || status=$?
if [ "$RXVISION_TEST_TIER" != quick ]; then
	printf '\nSlowest tests\n'
	gotestsum tool slowest --jsonfile "$events" --num 10 | sed 's|^github.com/rxvision/rxvision/|  |'
fi
echo
go -C tools/test/gotestsum run . ../../../test/repo/skips.txt <"$events" || status=1
exit "$status"
