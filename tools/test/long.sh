#!/usr/bin/env bash
# long.sh 'SELECTED...' PART... runs the selected make targets in turn, and prints a Markdown table with the latest
# result of every PART. It skips a part that has passed on the same code, so an interrupted run can be resumed.
#
# Each run writes out/long/PART.log, and appends a line to out/long/results. Its tab-separated columns are commit, part,
# result, seconds, a digest of the code, and the settings that narrowed the part.
set -euo pipefail

read -r -a selected <<<"${1//,/ }"
shift
for part in "${selected[@]}"; do
	[[ " $* " == *" $part "* ]] || { echo "test-long: unknown part $part: use one of $*" >&2; exit 2; }
done
dir=out/long
mkdir -p $dir
touch $dir/results
settings=$(env | sed -nE '/^(GUIDE|STORY|PART|FAULT|RUN|PKG|TESTFLAGS|REFERENCE_FOR)=./p' | sort | paste -s -d ' ')

# digest PART identifies the files that a part depends on, committed or not. Only two parts run documents.
digest() {
	local documents=(':!docs' ':(exclude,glob)*.md' ':(exclude,glob)**/DESIGN.md')
	[ "$1" != test-guides ] || documents=(':!CHANGELOG.md' ':!BENCHMARKS.md')
	[ "$1" != test-tutorial ] || documents=(':(exclude,glob)*.md')
	git ls-files -z --cached --others --exclude-standard -- . "${documents[@]}" | LC_ALL=C sort -zu |
		{ xargs -0 sha256sum 2>/dev/null || true; } | sha256sum | cut -c 1-12 # a deleted file has no line
}

# latest PART loads the part's last line in the results.
latest() {
	IFS=$'\t' read -r commit _ result seconds code narrowed < <(awk -F '\t' -v part="$1" '$2 == part' $dir/results | tail -n 1)
}

# record RESULT stores the result of the running part.
record() {
	printf '%s\t%s\t%s\t%d\t%s\t%s\n' "$commit" "$part" "$1" $((SECONDS - start)) "$code" "$settings" >>$dir/results
	echo "test-long: $part: $1 after $((SECONDS - start)) s"
}

status=0
for part in "${selected[@]}"; do
	current=$(digest "$part")
	if latest "$part" && [ "$result $code $narrowed" = "pass $current $settings" ]; then
		echo "test-long: $part: passed on the same code at $commit"
		continue
	fi

	commit=$(git describe --always --dirty --exclude '*') code=$current start=$SECONDS
	echo "test-long: $part: running; see $dir/$part.log"
	trap 'record "not run"; exit 130' INT TERM HUP
	result=pass
	make "$part" >"$dir/$part.log" 2>&1 </dev/null || result=fail
	trap - INT TERM HUP
	if [ $result = pass ] && grep -q '^0 passed, 0 failed' "$dir/$part.log"; then result='not run'; fi # all were skipped
	record "$result"
	[ "$result" = pass ] || { status=1; tail -n 30 "$dir/$part.log"; }
done

printf '\n| Part | Commit | Result | Time |\n|---|---|---|---|\n'
for part; do
	if ! latest "$part"; then
		echo "| \`$part\` | | not run | |"
		continue
	fi
	[ "$code" = "$(digest "$part")" ] || result+=', on other code'
	echo "| \`$part${narrowed:+ ${narrowed//|/\\|}}\` | $commit | $result | $((seconds / 60)) min $((seconds % 60)) s |"
done
exit $status
