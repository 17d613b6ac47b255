// Package plot draws benchmark results as stacked line charts in SVG.
package plot

import (
	"bytes"
	"cmp"
	"fmt"
	"html"
	"math"
)

// Layout of a plot, in pixels.
const (
	Top         = 60.0
	Left        = 70.0
	PanelHeight = 210.0
	PanelGap    = 70.0

	plotWidth = 960.0
	plotRight = 20.0
)

// Colors lists the colors of the series that show rxvision's results.
var Colors = []string{"#2b6cb0", "#dd8f2d", "#7fb69a"}

// PeerColor is the color of a series drawn for comparison.
const PeerColor = "#9b2c2c"

// New starts a drawing with room for the given number of panels. The caller closes the svg element.
func New(panels int, title string) *bytes.Buffer {
	out := &bytes.Buffer{}
	height := Top + float64(panels)*(PanelHeight+PanelGap)
	fmt.Fprintf(out, `<svg xmlns="http://www.w3.org/2000/svg" width="%.0f" height="%.0f" viewBox="0 0 %.0f %.0f" `+
		`font-family="Helvetica, Arial, sans-serif" font-size="12" fill="#222">`+"\n", plotWidth, height, plotWidth, height)
	fmt.Fprintf(out, `<rect width="%.0f" height="%.0f" fill="white"/>`+"\n", plotWidth, height)
	fmt.Fprintf(out, `<text x="%.0f" y="26" font-size="16" font-weight="bold">%s</text>`+"\n",
		Left, html.EscapeString(title))
	return out
}

// Panel is one pair of axes.
type Panel struct {
	Out             *bytes.Buffer
	Top, XMax, YMax float64
	Steps           int  // intervals on the y axis; 0 means four
	Log             bool // whether the x axis is logarithmic, starting at 1
	Title, XLabel   string
}

func (p *Panel) x(v float64) float64 {
	w := plotWidth - Left - plotRight
	if p.Log {
		return Left + w*math.Log10(max(v, 1))/math.Log10(p.XMax)
	}
	return Left + w*v/p.XMax
}

func (p *Panel) y(v float64) float64 { return p.Top + PanelHeight*(1-v/p.YMax) }

func (p *Panel) text(x, y float64, anchor, s string) {
	fmt.Fprintf(p.Out, `<text x="%.1f" y="%.1f" text-anchor="%s">%s</text>`+"\n", x, y, anchor, s)
}

// Axes draws the title and the grid, with ticks at xs.
func (p *Panel) Axes(xs []float64, xLabel func(float64) string, yLabel func(float64) string) {
	fmt.Fprintf(p.Out, `<text x="%.1f" y="%.1f" font-weight="bold">%s</text>`+"\n", Left, p.Top-10, p.Title)
	steps := cmp.Or(p.Steps, 4)
	for i := range steps + 1 {
		v := p.YMax * float64(i) / float64(steps)
		fmt.Fprintf(p.Out, `<line x1="%.1f" x2="%.1f" y1="%.1f" y2="%.1f" stroke="#ddd"/>`+"\n",
			Left, plotWidth-plotRight, p.y(v), p.y(v))
		p.text(Left-8, p.y(v)+4, "end", yLabel(v))
	}
	for _, v := range xs {
		fmt.Fprintf(p.Out, `<line x1="%.1f" x2="%.1f" y1="%.1f" y2="%.1f" stroke="#eee"/>`+"\n",
			p.x(v), p.x(v), p.Top, p.Top+PanelHeight)
		p.text(p.x(v), p.Top+PanelHeight+17, "middle", xLabel(v))
	}
	p.text(plotWidth-plotRight, p.Top+PanelHeight+34, "end", p.XLabel)
}

// Line draws a series. An empty dash pattern makes it solid.
func (p *Panel) Line(xs, ys []float64, color, dash string) {
	fmt.Fprintf(p.Out, `<polyline fill="none" stroke="%s" stroke-width="1.6" stroke-dasharray="%s" points="`, color, dash)
	for i := range xs {
		fmt.Fprintf(p.Out, "%.1f,%.1f ", p.x(xs[i]), p.y(ys[i]))
	}
	p.Out.WriteString("\"/>\n")
}

// Point draws a dot with a label, which is above it to the right unless left is set.
func (p *Panel) Point(x, y float64, color, label string, left bool) {
	fmt.Fprintf(p.Out, `<circle cx="%.1f" cy="%.1f" r="3.5" fill="%s"/>`+"\n", p.x(x), p.y(y), color)
	if left {
		p.text(p.x(x)-7, p.y(y)+4, "end", label)
	} else {
		p.text(p.x(x)+6, p.y(y)-5, "start", label)
	}
}

// Area fills the space between two series.
func (p *Panel) Area(xs, low, high []float64, color string) {
	fmt.Fprintf(p.Out, `<polygon fill="%s" points="`, color)
	for i := range xs {
		fmt.Fprintf(p.Out, "%.1f,%.1f ", p.x(xs[i]), p.y(high[i]))
	}
	for i := len(xs) - 1; i >= 0; i-- {
		fmt.Fprintf(p.Out, "%.1f,%.1f ", p.x(xs[i]), p.y(low[i]))
	}
	p.Out.WriteString("\"/>\n")
}

// Legend draws the legend to the right of the title.
func (p *Panel) Legend(names, colors, dashes []string) {
	x := plotWidth - plotRight
	for i := len(names) - 1; i >= 0; i-- {
		p.text(x, p.Top-10, "end", names[i])
		x -= 6.7*float64(len(names[i])) + 8
		fmt.Fprintf(p.Out,
			`<line x1="%.1f" x2="%.1f" y1="%.1f" y2="%.1f" stroke="%s" stroke-width="4" stroke-dasharray="%s"/>`+"\n",
			x-22, x, p.Top-14, p.Top-14, colors[i], dashes[i])
		x -= 38
	}
}

// RoundUp returns an axis limit of at least v, chosen so that the axis divides into four round intervals.
func RoundUp(v float64) float64 {
	step := math.Pow(10, math.Floor(math.Log10(max(v, 1)))) / 2.5
	return math.Ceil(v/step) * step
}
