# shellcheck shell=bash
# Benchmark scripts source this file to compare their times with targets, as package internal/cli/bench does for rxlab.

targets=0
misses=()

# report WHAT MILLISECONDS TARGET_SECONDS prints a time, and records whether it exceeds its target.
report() {
	local line
	printf -v line '%s: %d.%02d s, target ≤ %d' "$1" $(($2 / 1000)) $(($2 % 1000 / 10)) "$3"
	echo "$line"
	targets=$((targets + 1))
	[ "$2" -le $(($3 * 1000)) ] || misses+=("$line")
}

print_misses() {
	echo "missed targets: ${#misses[@]} of $targets"
	[ ${#misses[@]} = 0 ] || printf '  %s\n' "${misses[@]}"
}
