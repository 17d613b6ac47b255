"""Reads BENCHMARKS.md on standard input, and prints its comparisons with peers as an SVG bar chart."""

import html
import math
import sys

WIDTH, TOP, ROW = 1010, 44, 22  # pixels
TIE, DOUBLING = 575, 44  # the position of the ratio 1, and the length of a factor of two

# The chart has its own background, because a page's theme can differ from the browser's.
STYLE = """
text { font: 13px system-ui, sans-serif; fill: #1f2328 } .dim { fill: #59636e }
.page { fill: #fff } .stripe { fill: #f3f5f7 } .win { fill: #0969da } .loss { fill: #bc4c00 }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc } .dim { fill: #9198a1 }
  .page { fill: #0d1117 } .stripe { fill: #171d26 } .win { fill: #4493f8 } .loss { fill: #f0883e }
}
"""


def rect(kind, x, y, width, height):
    print(f'<rect class="{kind}" x="{x:.0f}" y="{y}" width="{width:.0f}" height="{height}"/>')


def text(content, x, y, anchor="start", kind=""):
    print(f'<text class="{kind}" x="{x:.0f}" y="{y}" text-anchor="{anchor}">{html.escape(content)}</text>')


section = sys.stdin.read().split("\n## Comparisons with peers\n")[1].split("\n## ")[0]
rows = [[cell.strip(" `") for cell in line.split("|")[1:-1]] for line in section.splitlines() if line.startswith("|")][2:]
height = TOP + ROW * len(rows) + 8

print(f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}">')
print(f"<style>{STYLE}</style>")
rect("page", 0, 0, WIDTH, height)
text("Measurement", 10, 28, kind="dim")
text("Peer", 300, 28, kind="dim")
text("← worse", TIE - 8, 28, "end", "loss")
text("rxvision is better → (ratio, logarithmic)", TIE + 8, 28, kind="win")
text("Command", WIDTH - 10, 28, "end", "dim")

for i, (measurement, peer, ratio, spread, _, command, _) in enumerate(rows):
    y = TOP + ROW * i
    length = DOUBLING * math.log2(float(ratio))
    kind, label = "win" if length >= 0 else "loss", ratio
    if "tie" in spread:
        kind, label = "dim", f"{ratio}, a tie"

    if i % 2 == 0:
        rect("stripe", 0, y, WIDTH, ROW)
    rect(kind, TIE + min(length, 0), y + 4, abs(length), ROW - 8)
    text(measurement, 10, y + 16)
    text(peer, 300, y + 16)
    text(label, TIE + max(length, 0) + 6, y + 16, kind=kind)
    text(command, WIDTH - 10, y + 16, "end", "dim")

rect("dim", TIE, TOP, 1, ROW * len(rows))
print("</svg>")
