# shellcheck shell=bash disable=SC2154
# Functions of the scripts in this folder. They keep their logs in $dir/logs.

say() { printf 'platform: %3d s  %s\n' "$SECONDS" "$*"; }

# await WHAT COMMAND… repeats the command until it succeeds, for at most $PATIENCE seconds or five minutes.
await() {
	local what=$1 start=$SECONDS deadline=$((SECONDS + ${PATIENCE:-300})) report=$((SECONDS + 30)) out
	shift
	until out=$("$@" 2>&1); do
		if ((SECONDS > deadline)); then
			tail -n 20 "$dir"/logs/* "$dir"/nomad/alloc/*/alloc/logs/*.stderr.* >&2 || true
			echo "platform: timed out waiting for $what: $out" >&2
			exit 1
		elif ((SECONDS >= report)); then
			say "still waiting for $what" >&2
			report=$((SECONDS + 30))
		fi
		sleep "$((SECONDS - start < 10 ? 0 : 2)).2"
	done
}

# supervise NAME COMMAND… runs the command in the background, and again whenever it exits.
supervise() {
	local log=$dir/logs/$1.log
	shift
	[ "$(type -t "$1")" = function ] || set -- setsid "$@" # Linux divides the CPU among sessions, not processes
	while :; do "$@" || sleep 1; done &>>"$log" &
}
