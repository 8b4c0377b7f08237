package main

import (
	"cmp"
	"errors"
	"fmt"
	"html"
	"log"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
)

const (
	pagePath = "docs/benchmarks.md"

	panelsPerRow = 3
	panelWidth   = 290
	labelWidth   = 85
	barWidth     = 155 // of the longest bar in a panel
	rowHeight    = 22
	top          = 40 // pixels above the bars of a panel, for its title
)

// chart shows the table under a heading, whose columns are stores.
type chart struct {
	path, title     string
	heading, corner string // corner is the first cell of the table
	hasRatios       bool   // in the last column, which is not shown
	panels          []panel
	notes           []string
}

// panel shows one row. It has its own linear scale, which starts at zero.
type panel struct{ row, title string }

var charts = []chart{{
	path: "docs/images/engines.svg", title: "Throughput of embedded storage engines",
	heading: "### 100-byte values\n", corner: "kops/s", hasRatios: true,
	panels: []panel{
		{"fillrandom, 1 writer", "Unsynced random writes, 1 writer"},
		{"synced, 16 writers", "Synced writes, 16 writers"},
		{"readrandom", "Random reads, all in the cache"},
	},
	notes: []string{
		"Thousands of operations per second; each panel has its own scale.",
		"* Unsynced writes of these engines survive a process crash; those of the others may not.",
	},
}, {
	path: "docs/images/reads.svg", title: "Reads of more data than the default block cache holds",
	heading: "### Default options\n", corner: "kops/s", hasRatios: true,
	panels: []panel{
		{"get", "100 bytes: random reads"},
		{"get, Zipfian", "100 bytes: Zipfian reads"},
		{"seek and ten steps", "100 bytes: short scans"},
		{"pairs of a scan", "100 bytes: pairs of a full scan"},
		{"pairs of a reverse scan", "100 bytes: pairs of a reverse scan"},
		{"pairs of a sorted load", "100 bytes: pairs of a sorted load"},
		{"disk space, MB", "100 bytes: MB on disk; less is better"},
		{"1 KB: get", "1 KB: random reads"},
		{"1 KB: seek and ten steps", "1 KB: short scans"},
		{"1 KB: pairs of a scan", "1 KB: pairs of a full scan"},
		{"1 KB: pairs of a sorted load", "1 KB: pairs of a sorted load"},
		{"1 KB: disk space, MB", "1 KB: MB on disk; less is better"},
	},
	notes: []string{
		"Thousands of operations or pairs per second; each panel has its own scale.",
		"Default options, and JSON values; the data is five times as large as the block cache.",
	},
}, {
	path: "docs/images/failover.svg", title: "Requests during the failure of a server",
	heading: "### The failure of a node\n", corner: "fault",
	panels: []panel{
		{row: "Kill: failed requests"}, {row: "Pause: failed requests"},
		{row: "Rolling restart: failed requests"}, {row: "Kill: longest wait, ms"},
		{row: "Pause: longest wait, ms"}, {row: "Rolling restart: longest wait, ms"},
		{row: "Slow: failed requests"}, {row: "Slow: longest wait, ms"},
		{row: "Slow: p99 of the second half, ms"},
	},
	notes: []string{"Lower is better; each panel has its own scale."},
}}

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

// run regenerates the charts and the README's figures (see headline.go). It writes no file unless
// all of them could be generated.
func run() error {
	page, pageErr := os.ReadFile(pagePath)
	readme, readmeErr := os.ReadFile(readmePath)
	if err := errors.Join(pageErr, readmeErr); err != nil {
		return err
	}

	files := map[string]string{}
	var err error
	files[readmePath], err = withHeadline(string(readme), string(page))
	for i := 0; i < len(charts) && err == nil; i++ {
		files[charts[i].path], err = charts[i].draw(string(page))
	}
	if err != nil {
		return fmt.Errorf("cannot generate the figures from %s: %w", pagePath, err)
	}

	for path, content := range files {
		err = errors.Join(err, os.WriteFile(path, []byte(content), 0o644))
	}
	return err
}

// tableRows returns the cells of the table under a heading. Each row has at least three.
func tableRows(page, heading string) (rows [][]string) {
	_, section, _ := strings.Cut(page, heading)
	section, _, _ = strings.Cut(section, "\n#")
	for line := range strings.Lines(section) {
		if cells := strings.Split(strings.Trim(line, "| \n"), " | "); len(cells) > 2 {
			rows = append(rows, cells)
		}
	}
	return rows
}

func parseRate(cell string) (float64, error) {
	rate, err := strconv.ParseFloat(cell, 64)
	if err != nil || rate < 0 {
		return 0, fmt.Errorf("%q is not a valid result", cell)
	}
	return rate, nil
}

// draw returns the SVG image for the table in page.
func (c *chart) draw(page string) (string, error) {
	rows := map[string][]string{}
	for _, cells := range tableRows(page, c.heading) {
		if c.hasRatios {
			cells = cells[:len(cells)-1]
		}
		rows[cells[0]] = cells[1:]
	}

	stores := rows[c.corner]
	panelHeight := top + (len(stores)+1)*rowHeight
	bottom := len(c.panels) / panelsPerRow * panelHeight
	var svg strings.Builder
	fmt.Fprintf(&svg, `<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d"
font-family="sans-serif" font-size="13" fill="#1f2328">
<title>%s</title>
<rect width="100%%" height="100%%" fill="#fff"/>
`, panelsPerRow*panelWidth+10, bottom+len(c.notes)*rowHeight-10, c.title)

	for i, panel := range c.panels {
		x, y := 10+i%panelsPerRow*panelWidth, top+i/panelsPerRow*panelHeight
		drawText(&svg, x, y-16, "bold", cmp.Or(panel.title, panel.row))
		if err := drawBars(&svg, x, y, stores, rows[panel.row]); err != nil {
			return "", fmt.Errorf("row %q: %w", panel.row, err)
		}
	}

	for i, note := range c.notes {
		drawText(&svg, 10, bottom+i*rowHeight, "normal", note)
	}
	return svg.String() + "</svg>\n", nil
}

// drawBars draws one bar for each of the compared stores, here called engines, downward from the
// point (x, top). cells has their results.
func drawBars(svg *strings.Builder, x, top int, engines, cells []string) error {
	if len(cells) == 0 || len(cells) != len(engines) {
		return fmt.Errorf("found %d results for %d engines", len(cells), len(engines))
	}

	var rates []float64
	for _, cell := range cells {
		rate, err := parseRate(cell)
		if err != nil {
			return err
		}
		rates = append(rates, rate)
	}

	for i, engine := range engines {
		color := "#9aa4af"
		weight := "normal"
		if engine == "kvd" {
			color = "#0969da"
			weight = "bold"
		}
		y := top + i*rowHeight
		width := int(math.Round(barWidth * rates[i] / cmp.Or(slices.Max(rates), 1)))
		drawText(svg, x, y+13, weight, engine)
		fmt.Fprintf(svg, `<rect x="%d" y="%d" width="%d" height="16" fill="%s"/>`+"\n",
			x+labelWidth, y, width, color)
		drawText(svg, x+labelWidth+width+5, y+13, weight, cells[i])
	}

	return nil
}

func drawText(svg *strings.Builder, x, y int, weight, text string) {
	fmt.Fprintf(svg, `<text x="%d" y="%d" font-weight="%s">%s</text>`+"\n",
		x, y, weight, html.EscapeString(text))
}
