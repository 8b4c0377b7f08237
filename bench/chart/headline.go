package main

import (
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
)

const (
	readmePath     = "README.md"
	clusterHeading = "### Throughput and latency\n"
	diskHeading    = "### More data than memory\n"

	// The generated paragraph of the README follows this line.
	marker = "<!-- go run ./bench/chart generates the next paragraph. -->\n\n"

	headlineClients = "64"
	readRow         = "GET at R=2; linearizable in etcd"
	writeRow        = "PUT"

	diskData     = "1,200 MB"
	diskReadRow  = "GET at R=2"
	diskWriteRow = "PUT at W=2, synced"
)

// withHeadline returns readme with the cluster's throughput from the tables in page.
func withHeadline(readme, page string) (string, error) {
	reads, readErr := clusterRate(page, clusterHeading, readRow, headlineClients)
	writes, writeErr := clusterRate(page, clusterHeading, writeRow, headlineClients)
	diskReads, diskReadErr := clusterRate(page, diskHeading, diskReadRow, diskData)
	diskWrites, diskWriteErr := clusterRate(page, diskHeading, diskWriteRow, diskData)
	if err := errors.Join(readErr, writeErr, diskReadErr, diskWriteErr); err != nil {
		return "", err
	}

	before, rest, found := strings.Cut(readme, marker)
	if !found {
		return "", fmt.Errorf("%s lacks the line %q", readmePath, strings.TrimSpace(marker))
	}

	_, after, _ := strings.Cut(rest, "\n\n")
	headline := fmt.Sprintf("A three-node cluster that shares two cores with %s clients serves %s "+
		"quorum reads or %s synced quorum writes\nper second with 2 MB of 100-byte values, which "+
		"fit in memory. With %s of 1 KB values on disk, four times the\nmemory of a node, it "+
		"serves %s reads or %s writes.\n\n",
		headlineClients, reads, writes, diskData, diskReads, diskWrites)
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
