package lsm

import (
	"strings"
	"testing"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

// The table is alone in the bottom level, so rewriting it saves no space.
func TestCompactRestoresTheFormatAfterIngestion(t *testing.T) {
	disk, w := vfs.NewMem(), writesBetween(0, 3, "v")
	db := mustOpen(t, "d", tinyOptions(disk))
	w.ingest(t, db)
	check(t, db.Compact(t.Context(), nil, nil))
	mustClose(t, db)
	db = mustOpen(t, "d", tinyOptions(disk))
	defer mustClose(t, db)
	checkPairs(t, db, w)
	if line, err := datadir.ReadSmall(disk, "d/CURRENT"); err != nil || !strings.HasPrefix(line, "kvd-1") {
		t.Errorf("CURRENT is %q, %v", line, err)
	}
}
