//go:build linux

package main

import (
	"fmt"
	"html"
	"slices"
	"strings"
)

// The layout of the chart, in pixels.
const (
	chartWidth = 820
	barsLeft   = 10
	barsWidth  = 500
	lineHeight = 18
)

const chartStart = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %[1]d %[2]d" width="%[1]d" ` +
	`font-family="sans-serif" font-size="13">
<rect width="%[1]d" height="%[2]d" fill="white"/>
<text x="10" y="20" fill="#555">Shorter is better. Bars show the median, and thin lines show the range.
Each scenario has its own scale.</text>
`

type bar struct {
	label, colour string
	values        samples
}

// chart returns an SVG bar chart with one panel for each row. Each panel has its own scale, because the rows measure
// unrelated scenarios.
func chart(summary []summaryRow) string {
	var body strings.Builder
	y := 20
	for _, w := range summary {
		y += 2 * lineHeight
		fmt.Fprintf(&body, "<text x=\"%d\" y=\"%d\" font-weight=\"bold\">%s</text>\n",
			barsLeft, y, html.EscapeString(w.What))
		y += lineHeight
		fmt.Fprintf(&body, "<text x=\"%d\" y=\"%d\" fill=\"#555\">%s</text>\n", barsLeft, y, html.EscapeString(w.links))

		baseline := w.Compared[0]
		longest := max(slices.Max(w.Pullonce), slices.Max(baseline.Samples))
		x := func(seconds float64) int { return barsLeft + int(barsWidth*seconds/longest) }
		bars := []bar{
			{label: "with Pullonce", colour: "#4c8fd0", values: w.Pullonce},
			{label: baseline.Name, colour: "#c4c4c4", values: baseline.Samples},
		}

		for _, b := range bars {
			y += lineHeight
			left, right := x(slices.Min(b.values)), x(slices.Max(b.values))
			fmt.Fprintf(&body, `<path d="M%d %dH%d" stroke="%s" stroke-width="14"/>`,
				barsLeft, y-4, x(median(b.values)), b.colour)
			fmt.Fprintf(&body, `<path d="M%d %dH%d" stroke="#333"/>`, left, y-4, right)
			fmt.Fprintf(&body, "<text x=\"%d\" y=\"%d\">%s %s</text>\n",
				right+6, y, w.format(b.values), html.EscapeString(b.label))
		}
	}

	return fmt.Sprintf(chartStart, chartWidth, y+lineHeight) + body.String() + "</svg>\n"
}
