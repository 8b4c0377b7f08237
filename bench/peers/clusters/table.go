package main

import (
	"fmt"
	"io"
	"math"
	"slices"
	"strconv"
	"strings"
)

// table collects the figures of all rounds.
type table struct {
	columns  []string // the last one is the numerator of the ratios
	rows     []row    // in the order of their first figure
	values   map[cell][]float64
	warnings []string
}

type row struct{ what, unit string }

type cell struct {
	row
	column string
}

func (t *table) add(r row, column string, value float64) {
	if t.values == nil {
		t.values = map[cell][]float64{}
	}
	if !slices.Contains(t.rows, r) {
		t.rows = append(t.rows, r)
	}
	t.values[cell{r, column}] = append(t.values[cell{r, column}], value)
}

// median returns NaN for a cell without figures.
func (t *table) median(r row, column string) float64 {
	v := slices.Sorted(slices.Values(t.values[cell{r, column}]))
	if len(v) == 0 {
		return math.NaN()
	}
	return (v[(len(v)-1)/2] + v[len(v)/2]) / 2
}

// print writes the table as Markdown.
func (t *table) print(w io.Writer) {
	if len(t.rows) == 0 {
		return
	}
	line := func(cells []string) { fmt.Fprintf(w, "| %s |\n", strings.Join(cells, " | ")) }
	others, last := t.columns[:len(t.columns)-1], t.columns[len(t.columns)-1]
	head := append([]string{"measurement", "figure"}, t.columns...)
	for _, other := range others {
		head = append(head, last+" / "+other)
	}
	line(head)
	fmt.Fprintf(w, "|---|---|%s\n", strings.Repeat("---:|", len(head)-2))
	for _, r := range t.rows {
		cells := []string{r.what, r.unit}
		for _, column := range t.columns {
			cells = append(cells, formatValue(t.median(r, column)))
		}
		for _, other := range others {
			cells = append(cells, formatValue(t.median(r, last)/t.median(r, other)))
		}
		line(cells)
	}
	for _, text := range t.warnings {
		fmt.Fprintf(w, "\nWarning: %s\n", text)
	}
}

// formatValue returns at least three significant digits, or "" if v is not a number.
func formatValue(v float64) string {
	switch {
	case math.IsNaN(v) || math.IsInf(v, 0):
		return ""
	case v == 0:
		return "0"
	}
	return strconv.FormatFloat(v, 'f', max(0, 2-int(math.Floor(math.Log10(math.Abs(v))))), 64)
}
