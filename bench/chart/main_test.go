package main

import (
	"os"
	"slices"
	"strings"
	"testing"
)

func readFile(t *testing.T, path string) string {
	t.Helper()
	data, err := os.ReadFile("../../" + path)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

func TestImageIsCurrent(t *testing.T) {
	for _, c := range charts {
		image, err := c.draw(readFile(t, pagePath))
		if err != nil {
			t.Fatal(err)
		}
		if image != readFile(t, c.path) {
			t.Errorf("%s is out of date; run: go run ./bench/chart", c.path)
		}
	}
}

// A selection of rows could hide those in which kvd is slower.
func TestChartOfDefaultOptionsShowsEveryRow(t *testing.T) {
	c := charts[1]
	for _, cells := range tableRows(readFile(t, pagePath), c.heading)[1:] {
		if !slices.ContainsFunc(c.panels, func(p panel) bool { return p.row == cells[0] }) {
			t.Errorf("%s lacks the row %q", c.path, cells[0])
		}
	}
}

func TestIncompleteTableIsAnError(t *testing.T) {
	page := readFile(t, pagePath)
	c := charts[0]
	row := c.panels[0].row + " | "
	for _, edit := range [][2]string{{c.heading, ""}, {row, "other | "}, {row, row + "x"}, {row, row + "1 | "}} {
		if _, err := c.draw(strings.Replace(page, edit[0], edit[1], 1)); err == nil {
			t.Errorf("no error after replacing %q with %q", edit[0], edit[1])
		}
	}
}

func TestReadmeIsCurrent(t *testing.T) {
	readme := readFile(t, readmePath)
	want, err := withHeadline(readme, readFile(t, pagePath))
	if err != nil {
		t.Fatal(err)
	}
	if readme != want {
		t.Errorf("%s is out of date; run: go run ./bench/chart", readmePath)
	}
}

func TestHeadlineFollowsTheTable(t *testing.T) {
	const (
		page = diskHeading + "| " + readRow + " | " + largeData + " | 7 |\n| " + readRow + " | 20 MB | 1234.5 |\n" +
			"| " + writeRow + " | " + largeData + " | 3.2 |\n| " + writeRow + " | 20 MB | 0.98 |\n"
		old = "before\n" + marker + "old\ntext\n\nafter\n"
	)
	got, err := withHeadline(old, page)
	if err != nil || !strings.Contains(got, "1,234,500 quorum reads or 980 synced") ||
		!strings.Contains(got, "7,000 reads or 3,200 writes") ||
		strings.Contains(got, "text") || !strings.HasSuffix(got, ".\n\nafter\n") {
		t.Errorf("got %q, %v", got, err)
	}
	for _, edit := range [][2]string{{"synced | 20 MB", "synced | 2 MB"}, {"0.98", "-"}, {diskHeading, ""}} {
		if _, err := withHeadline(old, strings.Replace(page, edit[0], edit[1], 1)); err == nil {
			t.Errorf("no error after replacing %q with %q", edit[0], edit[1])
		}
	}
	if _, err := withHeadline("no marker", page); err == nil {
		t.Error("no error for a README without the marker")
	}
}
