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
	barsWidth  = 540
	lineHeight = 18
)

const chartStart = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %[1]d %[2]d" width="%[1]d" ` +
	`font-family="sans-serif" font-size="12">
<rect width="%[1]d" height="%[2]d" fill="white"/>
<text x="10" y="20" fill="#555">Shorter is better. Bars show the median, and thin lines show the range.</text>
`

type bar struct {
	label, colour string
	values        samples
}

// chart returns an SVG bar chart of the rows that compare a duration with a baseline, or "" if there are none. All bars
// use the same scale.
func chart(results []*result) string {
	var rows []*row
	var longest float64
	for _, r := range results {
		for _, w := range r.Rows {
			if w.Unit != "s" || len(w.Compared) == 0 {
				continue
			}
			rows = append(rows, w)
			for _, b := range barsOf(w) {
				longest = max(longest, slices.Max(b.values))
			}
		}
	}
	if len(rows) == 0 {
		return ""
	}

	x := func(seconds float64) int { return barsLeft + int(barsWidth*seconds/longest) }
	var body strings.Builder
	y := 20
	for _, w := range rows {
		y += lineHeight + 10
		title := html.EscapeString(strings.ReplaceAll(w.What, "`", ""))
		fmt.Fprintf(&body, "<text x=\"%d\" y=\"%d\" font-weight=\"bold\">%s</text>\n", barsLeft, y, title)
		for _, b := range barsOf(w) {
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

func barsOf(w *row) []bar {
	label := "with Pullonce"
	if w.Compared[0].Name == withoutFault {
		label = "with the fault" // the baseline also uses Pullonce
	}
	bars := []bar{{label: label, colour: "#4c8fd0", values: w.Pullonce}}
	for _, s := range w.Compared {
		bars = append(bars, bar{label: s.Name, colour: "#c4c4c4", values: s.Samples})
	}
	return bars
}
