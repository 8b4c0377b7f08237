package main

import (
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
	pagePath  = "docs/benchmarks.md"
	imagePath = "docs/images/engines.svg"
	heading   = "### 100-byte values\n"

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
	page, err := os.ReadFile(pagePath)
	if err != nil {
		log.Fatal(err)
	}
	image, err := draw(string(page))
	if err != nil {
		log.Fatalf("%s: %v", pagePath, err)
	}
	if err := os.WriteFile(imagePath, []byte(image), 0o644); err != nil {
		log.Fatal(err)
	}
}

// readTable returns the rows under heading by their first cell, without the final ratio column.
func readTable(page string) map[string][]string {
	_, section, _ := strings.Cut(page, heading)
	section, _, _ = strings.Cut(section, "\n#")
	rows := map[string][]string{}
	for line := range strings.Lines(section) {
		cells := strings.Split(strings.Trim(line, "| \n"), " | ")
		if len(cells) > 2 {
			rows[cells[0]] = cells[1 : len(cells)-1]
		}
	}
	return rows
}

// draw returns the SVG image for the table in page.
func draw(page string) (string, error) {
	rows := readTable(page)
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
		rate, err := strconv.ParseFloat(cell, 64)
		if err != nil || rate <= 0 {
			return fmt.Errorf("%q is not a positive number", cell)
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
