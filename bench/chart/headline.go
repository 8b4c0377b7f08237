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

	// The generated paragraph of the README follows this line.
	marker = "<!-- go run ./bench/chart generates the next paragraph. -->\n\n"

	headlineClients = "64"
	readRow         = "GET at R=2; linearizable in etcd"
	writeRow        = "PUT"
)

// withHeadline returns readme with the cluster's throughput from the table in page.
func withHeadline(readme, page string) (string, error) {
	reads, readErr := clusterRate(page, readRow)
	writes, writeErr := clusterRate(page, writeRow)
	if err := errors.Join(readErr, writeErr); err != nil {
		return "", err
	}
	before, rest, found := strings.Cut(readme, marker)
	if !found {
		return "", fmt.Errorf("%s lacks the line %q", readmePath, strings.TrimSpace(marker))
	}
	_, after, _ := strings.Cut(rest, "\n\n")
	headline := fmt.Sprintf("A three-node cluster that shares two cores with %s clients serves %s "+
		"quorum reads or %s synced quorum writes per\nsecond.\n\n", headlineClients, reads, writes)
	return before + marker + headline + after, nil
}

// clusterRate returns kvd's requests per second in a row of the cluster's table.
func clusterRate(page, request string) (string, error) {
	for _, cells := range tableRows(page, clusterHeading) {
		if cells[0] != request || cells[1] != headlineClients {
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
	return "", fmt.Errorf("there is no row %q with %s clients", request, headlineClients)
}
