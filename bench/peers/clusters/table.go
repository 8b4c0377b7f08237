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
	paired   []string // the columns whose values with the same index were measured together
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

// median returns NaN if there are no values.
func median(values []float64) float64 {
	v := slices.Sorted(slices.Values(values))
	if len(v) == 0 {
		return math.NaN()
	}
	return (v[(len(v)-1)/2] + v[len(v)/2]) / 2
}

// ratio compares two cells of a row. For paired columns, it is the median ratio of the pairs, with
// its 95% confidence interval if there are enough of them.
func (t *table) ratio(r row, numerator, denominator string) string {
	a, b := t.values[cell{r, numerator}], t.values[cell{r, denominator}]
	if !slices.Contains(t.paired, denominator) || len(a) != len(b) {
		return formatValue(median(a) / median(b))
	}

	var ratios []float64
	for i := range a {
		if ratio := a[i] / b[i]; !math.IsNaN(ratio) {
			ratios = append(ratios, ratio)
		}
	}

	slices.Sort(ratios)
	// The number of ratios below the true median is binomial, with a standard deviation of √n/2.
	n := len(ratios)
	rank := int((float64(n+1) - 1.96*math.Sqrt(float64(n))) / 2)
	if rank < 1 {
		return formatValue(median(ratios))
	}
	return fmt.Sprintf("%.3f (%.3f to %.3f)", median(ratios), ratios[rank-1], ratios[n-rank])
}

// comparison returns the columns of the ratio that is printed for a column other than the last.
func (t *table) comparison(column string) (numerator, denominator string) {
	if column == controlName {
		return column, t.columns[0]
	}
	return t.columns[len(t.columns)-1], column
}

// print writes the table as Markdown.
func (t *table) print(w io.Writer) {
	if len(t.rows) == 0 {
		return
	}

	line := func(cells []string) { fmt.Fprintf(w, "| %s |\n", strings.Join(cells, " | ")) }
	others := t.columns[:len(t.columns)-1]
	head := append([]string{"measurement", "figure"}, t.columns...)
	for _, other := range others {
		numerator, denominator := t.comparison(other)
		head = append(head, numerator+" / "+denominator)
	}

	line(head)
	fmt.Fprintf(w, "|---|---|%s\n", strings.Repeat("---:|", len(head)-2))
	for _, r := range t.rows {
		cells := []string{r.what, r.unit}
		for _, column := range t.columns {
			cells = append(cells, formatValue(median(t.values[cell{r, column}])))
		}
		for _, other := range others {
			numerator, denominator := t.comparison(other)
			cells = append(cells, t.ratio(r, numerator, denominator))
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
