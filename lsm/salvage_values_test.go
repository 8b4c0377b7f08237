package lsm

import (
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"testing"

	"kvd/lsm/vfs"
)

// separatingOptions separates values from about 50 bytes.
func separatingOptions(fsys vfs.FS) Options {
	o := tinyOptions(fsys)
	o.SeparateValues = true
	o.BlockBytes = 96
	return o
}

// The value file has a dead value, of which the tree has no trace. No corruption may resurrect it.
func TestSalvageSeparatedValues(t *testing.T) {
	disk, truth := vfs.NewMem(), map[string]string{}
	db := mustOpen(t, salvageDir, separatingOptions(disk))
	pauseCompactions(db) // so that the layout does not change while it is read
	var b Batch
	for i := range 12 {
		key := specimenKey(i)
		truth[key] = fmt.Sprintf("%0100d", i)
		b.Put([]byte(key), []byte(truth[key]))
	}
	err := errors.Join(db.Apply(&b, Sync), db.Flush())
	layout, layoutErr := InspectLayout(disk, salvageDir)
	if err != nil || layoutErr != nil || len(layout.Tables) != 2 {
		t.Fatal(layout, err, layoutErr)
	}
	values := filepath.Base(layout.TableName(layout.Tables[1]))
	before := filesOf(t, disk, salvageDir)
	err = errors.Join(db.Delete([]byte(specimenKey(5)), Sync), db.Flush(), db.Compact(t.Context(), nil, nil),
		db.Close())
	if err != nil {
		t.Fatal(err)
	}

	m := &salvageImage{files: maps.Clone(before)}
	delete(m.files, values)
	got, report := m.salvage(t)
	if len(got) != 0 || len(report.Losses) != len(truth) || filepath.Base(report.Losses[0].File) != values {
		t.Errorf("without the value file: got %v, losses %+v", got, report.Losses)
	}

	delete(truth, specimenKey(5))
	for what, fromEnd := range map[string][]int{"nothing": nil, "footer": {1}, "properties": {130}, "both": {1, 130}} {
		m.files = filesOf(t, disk, salvageDir)
		maps.DeleteFunc(m.files, func(base string, _ []byte) bool { return filepath.Ext(base) != ".sst" })
		data := append([]byte(nil), before[values]...)
		for _, n := range fromEnd {
			data[len(data)-n] ^= 1
		}
		m.files[values] = data
		if got, report := m.salvage(t); !maps.Equal(got, truth) || report.LostEntries > 0 {
			t.Errorf("no manifest, %s corrupt: got %v, losses %+v", what, got, report.Losses)
		}
	}

	// Two copies of the value file have lost different blocks.
	for i, base := range []string{values, "000900.sst"} {
		m.files[base] = append([]byte(nil), before[values]...)
		m.files[base][10+300*i] ^= 1
	}
	if got, report := m.salvage(t); !maps.Equal(got, truth) || report.LostEntries > 0 {
		t.Errorf("duplicate value files: got %v, losses %+v", got, report.Losses)
	}
}
