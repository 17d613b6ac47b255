#!/usr/bin/env bash
# record-demo.sh runs `make run` and writes its output to docs/demo.svg, the recording in the README.
# It uses a temporary data directory. The default ports must be free.
set -euo pipefail
cd "$(dirname "$0")/../.."

make build ort # record a warm start
work=$(mktemp -d /tmp/demo.XXX)
export RXVISION_DATA_DIR=$work
trap 'out/bin/rxvision dev --stop >/dev/null; wait; rm -rf "$work"' EXIT

echo '$ make run' >"$work/output"
make run >>"$work/output" 2>&1 &
until grep -q Ctrl-C "$work/output"; do
	kill -0 $! 2>/dev/null || { cat "$work/output" >&2; exit 1; }
	sleep 0.1
done

# Lines appear one by one at a fixed pace. Viewers without animation show the final screen.
fold -s -w 104 "$work/output" | sed 's/&/\&amp;/g; s/</\&lt;/g; s/>/\&gt;/g' | awk '
{ lines[NR] = $0 }
END {
	height = 56 + 18 * NR
	printf "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"860\" viewBox=\"0 0 860 %d\">\n", height
	print "<title>Output of make run</title>"
	print "<style>"
	print "text { font: 13px Menlo, Consolas, \"DejaVu Sans Mono\", monospace; white-space: pre }"
	print "@media (prefers-reduced-motion: no-preference) { text { animation: show 1ms backwards } }"
	print "@keyframes show { from { opacity: 0 } }"
	print "</style>"
	printf "<rect width=\"860\" height=\"%d\" rx=\"8\" fill=\"#161b22\"/>\n", height
	for (i = 0; i < 3; i++) printf "<circle cx=\"%d\" cy=\"20\" r=\"6\" fill=\"#484f58\"/>\n", 26 + 20 * i
	for (i = 1; i <= NR; i++) {
		if (lines[i] == "") continue
		printf "<text x=\"20\" y=\"%d\" fill=\"%s\" ", 38 + 18 * i, (i == 1 ? "#7ee787" : "#e6edf3")
		printf "style=\"animation-delay:%dms\" xml:space=\"preserve\">%s</text>\n", 70 * i, lines[i]
	}
	print "</svg>"
}' >docs/demo.svg
echo "wrote docs/demo.svg"
