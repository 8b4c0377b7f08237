package lsm_test

import (
	"testing"

	"kvd/lsm"
)

// An option counts before it has written a file, and its files count after it is turned off.
func TestMetricsReportFormat(t *testing.T) {
	for want, options := range map[int]lsm.Options{
		1: {},
		6: {Compression: lsm.Zstd},
		8: {SeparateValues: true},
	} {
		dir := t.TempDir()
		for _, o := range []lsm.Options{options, {}} {
			db, err := lsm.Open(dir, o)
			if err != nil {
				t.Fatal(err)
			}
			if got := db.Metrics().Format; got != want {
				t.Errorf("format %d, want %d", got, want)
			}
			if err := db.Put([]byte("k"), make([]byte, 4000), lsm.NoSync); err != nil {
				t.Error(err)
			}
			if err := db.Compact(t.Context(), nil, nil); err != nil {
				t.Error(err)
			}
			if err := db.Close(); err != nil {
				t.Fatal(err)
			}
		}
	}
}
