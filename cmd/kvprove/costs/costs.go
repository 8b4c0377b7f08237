// Package costs compares what tests count with table.txt, the accepted costs of ordinary work. It
// holds counts, and never times, so that a busy machine gives the same result. The package is not
// part of the stable API.
//
// A count that is more than 5% above the table fails its test. To accept it, or to record a lower
// one, run this command, and say in the commit why the cost has changed:
//
//	KVD_UPDATE_COSTS=1 go test -p 1 -run TestCostTable ./...
//
// A smaller rise is not recorded, so that several of them add up to a failure.
package costs

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
)

const (
	tolerance = 1.05
	// resolution is the last digit that the table stores.
	resolution = 0.01
	tablePath  = "cmd/kvprove/costs/table.txt"
)

// Counts are the costs of one row, by a name without spaces.
type Counts map[string]float64

// table has a line for each row: its name, a colon, and pairs of a name and a count.
type table map[string]Counts

// fileMu serializes the updates of parallel tests.
var fileMu sync.Mutex

// Check fails the test if a count exceeds that of the row by more than 5%, or is not in the table.
func Check(t testing.TB, row string, got Counts) {
	t.Helper()
	t.Logf("%s:%s", row, got)
	fileMu.Lock()
	defer fileMu.Unlock()

	path := findTable()
	accepted, err := readTable(path)
	if err != nil {
		t.Fatal(err)
	}

	risen := got.above(accepted[row])
	if os.Getenv("KVD_UPDATE_COSTS") == "" {
		for _, name := range risen {
			t.Errorf("%s: %.2f %s, but the table has %.2f; see go doc kvd/cmd/kvprove/costs",
				row, got[name], name, accepted[row][name])
		}
		return
	}

	updated := maps.Clone(got)
	for name := range got {
		if !slices.Contains(risen, name) {
			updated[name] = min(got[name], accepted[row][name])
		}
	}

	accepted[row] = updated
	if err := os.WriteFile(path, []byte(accepted.String()), 0o666); err != nil {
		t.Fatal(err)
	}
}

// above returns the names of the counts that accepted does not allow.
func (c Counts) above(accepted Counts) (names []string) {
	for _, name := range slices.Sorted(maps.Keys(c)) {
		if limit, ok := accepted[name]; !ok || c[name] > limit*tolerance+resolution {
			names = append(names, name)
		}
	}
	return names
}

// findTable searches upwards from the directory of the test.
func findTable() string {
	for dir, _ := os.Getwd(); ; dir = filepath.Dir(dir) {
		path := filepath.Join(dir, tablePath)
		if _, err := os.Stat(path); err == nil || dir == filepath.Dir(dir) {
			return path
		}
	}
}

func readTable(path string) (table, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}

	all := table{}
	for line := range strings.Lines(string(text)) {
		row, counts, _ := strings.Cut(line, ":")
		all[row] = Counts{}
		for pair := range slices.Chunk(strings.Fields(counts), 2) {
			all[row][pair[0]], err = strconv.ParseFloat(pair[len(pair)-1], 64)
			if err != nil {
				return nil, fmt.Errorf("%s, row %q: %w", path, row, err)
			}
		}
	}
	return all, nil
}

func (t table) String() (text string) {
	for _, row := range slices.Sorted(maps.Keys(t)) {
		text += fmt.Sprintf("%-56s%s\n", row+":", t[row])
	}
	return text
}

// String formats the counts as the table does.
func (c Counts) String() (text string) {
	for _, name := range slices.Sorted(maps.Keys(c)) {
		text += fmt.Sprintf("  %s %8.2f", name, c[name])
	}
	return text
}
