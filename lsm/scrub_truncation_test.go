package lsm

import (
	"bytes"
	"path/filepath"
	"testing"
	"testing/synctest"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

// A manifest append on a full disk truncates the zeros that it has prewritten. That can happen after
// a scrub has read the size of the file.
func TestScrubOfManifestThatIsTruncated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := vfs.NewMem()
		fsys, hook := hookedFS(disk)
		db := recycledDB(t, fsys)
		defer mustClose(t, db)
		synctest.Wait()
		hook.Store(new(func(op vfs.Op) error {
			kind, _ := datadir.ParseName(filepath.Base(op.Name))
			if op.Kind != vfs.OpReadAt || kind != datadir.FileManifest {
				return nil
			}
			hook.Store(nil)
			data, err := disk.ReadFile(op.Name)
			if err != nil {
				return err
			}
			const slack = 32 // the last frame may end with zeros
			return datadir.Truncate(disk, op.Name, int64(len(bytes.TrimRight(data, "\x00"))+slack))
		}))
		if report, err := db.Scrub(t.Context()); err != nil || len(report.Damages) > 0 || hook.Load() != nil {
			t.Errorf("%+v, %v", report, err)
		}
	})
}
