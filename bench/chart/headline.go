package main

import (
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
)

const (
	readmePath  = "README.md"
	diskHeading = "### More data than memory\n"
	// The generated paragraph of the README follows this line.
	marker = "<!-- go run ./bench/chart generates the next paragraph. -->\n\n"

	smallData = "20 MB"
	largeData = "1,200 MB"
	readRow   = "GET at R=2"
	writeRow  = "PUT at W=2, synced"
)

// withHeadline returns readme with its paragraph on the cluster's throughput regenerated from page,
// the text of docs/benchmarks.md. Only the results of one table are comparable, so all four rates
// come from the same table.
func withHeadline(readme, page string) (string, error) {
	reads, readErr := clusterRate(page, diskHeading, readRow, smallData)
	writes, writeErr := clusterRate(page, diskHeading, writeRow, smallData)
	diskReads, diskReadErr := clusterRate(page, diskHeading, readRow, largeData)
	diskWrites, diskWriteErr := clusterRate(page, diskHeading, writeRow, largeData)
	if err := errors.Join(readErr, writeErr, diskReadErr, diskWriteErr); err != nil {
		return "", err
	}

	before, rest, found := strings.Cut(readme, marker)
	if !found {
		return "", fmt.Errorf("%s lacks the line %q", readmePath, strings.TrimSpace(marker))
	}

	_, after, _ := strings.Cut(rest, "\n\n")
	headline := fmt.Sprintf("A three-node cluster that shares two cores with 64 clients serves %s "+
		"quorum reads or %s synced quorum writes\nper second with %s of 1 KB values, which "+
		"fit in memory. With %s, four times the memory of a node,\nit serves %s reads or %s "+
		"writes.\n\n",
		reads, writes, smallData, largeData, diskReads, diskWrites)
	return before + marker + headline + after, nil
}

// clusterRate returns kvd's requests per second from the table under heading. The first two cells
// of the row are request and condition.
func clusterRate(page, heading, request, condition string) (string, error) {
	for _, cells := range tableRows(page, heading) {
		if cells[0] != request || cells[1] != condition {
			continue
		}
		thousands, err := parseRate(cells[2])
		if err != nil {
			return "", fmt.Errorf("row %q: %w", request, err)
		}
		digits := strconv.Itoa(int(math.Round(thousands * 1000)))
		for i := len(digits) - 3; i > 0; i -= 3 {
			digits = digits[:i] + "," + digits[i:]
		}
		return digits, nil
	}
	return "", fmt.Errorf("there is no row %q with %q", request, condition)
}
