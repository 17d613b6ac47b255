#!/usr/bin/env bash
# Runs the test suite of Nomad's Go client against rxvision. The suite is the module github.com/hashicorp/nomad/api
# (MPL-2.0) in the version that go.mod names. It is compiled in the module cache and never changed.
#
#   run.sh RXVISION OUT core|extra [REGEX]
#
# RXVISION  the binary to test
# OUT       the directory for programs and logs; the logs of a test are in OUT/SCOPE/NAME/TRY
# core      all tests except those in extra.txt; the counts must be exactly the expected ones
# extra     the tests in extra.txt; a minimum number must pass
# REGEX     run the matching tests of both lists instead; all of them must pass
#
# Failed tests get a second try, one at a time. API_SUITE_PARALLEL sets the number of concurrent first tries.
set -euo pipefail

core_result='237 passed, 0 failed, 1 skipped' # TestAllocations_Services skips itself
extra_minimum=18
# These tests start no server and expect timers to fire within a millisecond. They run at real-time priority. Where that
# is not permitted, they get more tries instead, which take 0.1 s each.
timed='^(TestAcquireLock_MultipleInstances|TestFailedRenewal|TestStart_ProtectedFunctionError|Test_RetryPut_.*)$'
timed_tries=50
parallel=${API_SUITE_PARALLEL:-6} # tests mostly sleep: the suite polls once a second

if [[ $# -lt 3 || ! $3 =~ ^(core|extra)$ ]]; then
  sed -n '2,/^set /{/^#/s/^# \{0,1\}//p}' "$0" >&2
  exit 2
fi
here=$(cd "$(dirname "$0")" && pwd)
program=$(realpath "$1")
out=$(realpath -m "$2")
scope=$3
regex=${4:-}
logs=$out/$scope

module=github.com/hashicorp/nomad/api
go -C "$here/../../.." mod download $module
source=$(go -C "$here/../../.." list -m -f '{{.Dir}}' $module)
go -C "$source" test -vet=off -tags ent -c -o "$out/api.test" . # ent adds the tests of quotas
go -C "$here/shim" build -o "$out/bin/nomad" .
rm -rf "$logs"
mkdir -p "$logs"

# The suite picks ports that are free at that moment. As root, a network namespace per test keeps them free.
isolate=false
if unshare --net ip link set lo up 2>/dev/null; then
  isolate=true
fi

realtime=false
if chrt --fifo 1 true 2>/dev/null; then
  realtime=true
  timed_tries=2
fi

# try N NAME runs a test in its own process, so that a panic or a timeout affects no other test.
# The environment is empty, because the suite reads NOMAD_* and proxy settings.
try() {
  local dir=$logs/$2/$1 prefix=() procs= tmp
  if $realtime && [[ $2 =~ $timed ]]; then
    prefix=(chrt --fifo 1)
    procs=1
  elif $isolate; then
    prefix=(unshare --net sh -c 'ip link set lo up && exec "$@"' sh)
  fi
  mkdir -p "$dir"
  tmp=$(mktemp -d)
  chmod 755 "$tmp" # tasks run as another user
  "${prefix[@]}" env -i -C "$tmp" HOME="$tmp" TMPDIR="$tmp" PATH="$out/bin:/usr/bin:/bin" \
    SHIM_RXVISION="$program" SHIM_LOGS="$dir" GOMAXPROCS=$procs \
    "$out/api.test" -test.v -test.run "^$2\$" -test.parallel 4 -test.timeout 90s >"$dir/output" 2>&1 || true
  rm -rf "$tmp" || true
}
export -f try
export logs isolate out program realtime timed

# ended RESULT N NAME reports whether try N of a test ended with PASS or SKIP.
ended() { grep -q "^--- $1: $3 " "$logs/$3/$2/output"; }

tests() {
  if [ -n "$regex" ]; then
    "$out/api.test" -test.list "$regex" | grep '^Test'
  elif [ "$scope" = core ]; then
    "$out/api.test" -test.list '^Test' | grep -vxFf "$here/extra.txt"
  else
    grep '^Test' "$here/extra.txt"
  fi
}
names=$(tests) || { echo "run.sh: no test matches '$regex'" >&2; exit 2; }
xargs -n 1 -P "$parallel" bash -c 'try 1 "$1"' bash <<<"$names"

passed=0
failed=0
skipped=0
for name in $names; do
  if ended PASS 1 "$name"; then
    passed=$((passed + 1))
    continue
  fi
  if ended SKIP 1 "$name"; then
    echo "skipped: $name"
    skipped=$((skipped + 1))
    continue
  fi
  last=2
  if [[ $name =~ $timed ]]; then
    last=$timed_tries
  fi
  for n in $(seq 2 $last); do
    try "$n" "$name"
    if ended PASS "$n" "$name"; then
      echo "passed at try $n: $name"
      passed=$((passed + 1))
      continue 2
    fi
  done
  echo "failed: $name, see $logs/$name"
  failed=$((failed + 1))
  if [[ $scope = core || -n $regex ]]; then
    grep -v '^=== ' "$logs/$name/$last/output" | tail -n 15 | cut -c 1-200 | sed 's/^/    /' || true
  fi
done

result="$passed passed, $failed failed, $skipped skipped"
status=0
if [ -n "$regex" ]; then
  status=$((failed > 0))
elif [[ $scope = core && $result != "$core_result" ]]; then
  echo "want $core_result"
  status=1
elif [[ $scope = extra && $passed -lt $extra_minimum ]]; then
  echo "want at least $extra_minimum passed"
  status=1
fi
echo "$result"
exit $status
