package main

import (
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
	pagePath      = "docs/benchmarks.md"
	imagePath     = "docs/images/engines.svg"
	engineHeading = "### 100-byte values\n"

	panelWidth = 290
	labelWidth = 85
	barWidth   = 155 // of the longest bar in a panel
	rowHeight  = 22
	top        = 40
)

// panels selects the rows of the table. Each has its own linear scale, which starts at zero.
var panels = []struct{ row, title string }{
	{"fillrandom, 1 writer", "Unsynced random writes, 1 writer"},
	{"synced, 16 writers", "Synced writes, 16 writers"},
	{"readrandom, as loaded", "Random reads, 2 readers"},
}

var notes = []string{
	"Thousands of operations per second; each panel has its own scale.",
	"* Unsynced writes of these engines survive a process crash; those of the others may not.",
}

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	page, pageErr := os.ReadFile(pagePath)
	readme, readmeErr := os.ReadFile(readmePath)
	if err := errors.Join(pageErr, readmeErr); err != nil {
		return err
	}
	image, imageErr := draw(string(page))
	updated, headlineErr := withHeadline(string(readme), string(page))
	if err := errors.Join(imageErr, headlineErr); err != nil {
		return fmt.Errorf("cannot generate the figures from %s: %w", pagePath, err)
	}
	return errors.Join(os.WriteFile(imagePath, []byte(image), 0o644),
		os.WriteFile(readmePath, []byte(updated), 0o644))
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
	if err != nil || rate <= 0 {
		return 0, fmt.Errorf("%q is not a positive number", cell)
	}
	return rate, nil
}

// draw returns the SVG image for the table in page.
func draw(page string) (string, error) {
	rows := map[string][]string{}
	for _, cells := range tableRows(page, engineHeading) {
		rows[cells[0]] = cells[1 : len(cells)-1] // the last column is a ratio
	}
	engines := rows["kops/s"]
	bottom := top + (len(engines)+1)*rowHeight
	var svg strings.Builder
	fmt.Fprintf(&svg, `<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d"
font-family="sans-serif" font-size="13" fill="#1f2328">
<title>Throughput of embedded storage engines</title>
<rect width="100%%" height="100%%" fill="#fff"/>
`, len(panels)*panelWidth+10, bottom+len(notes)*rowHeight-10)
	for i, panel := range panels {
		x := 10 + i*panelWidth
		drawText(&svg, x, top-16, "bold", panel.title)
		if err := drawBars(&svg, x, engines, rows[panel.row]); err != nil {
			return "", fmt.Errorf("row %q: %w", panel.row, err)
		}
	}
	for i, note := range notes {
		drawText(&svg, 10, bottom+i*rowHeight, "normal", note)
	}
	return svg.String() + "</svg>\n", nil
}

func drawBars(svg *strings.Builder, x int, engines, cells []string) error {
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
		color, weight := "#9aa4af", "normal"
		if engine == "kvd" {
			color, weight = "#0969da", "bold"
		}
		y := top + i*rowHeight
		width := int(math.Round(barWidth * rates[i] / slices.Max(rates)))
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
