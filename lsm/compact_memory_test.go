package lsm

import (
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/vfs"
)

func TestCompactionDoesNotKeepFlushedMemtables(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fsys, hook := hookedFS(vfs.NewMem())
		db := mustOpen(t, "data", Options{FS: fsys, MemtableBytes: 64 << 10, ScrubPeriod: -1})
		defer mustClose(t, db)
		flush := func() {
			check(t, db.Put([]byte("key"), []byte("value"), NoSync))
			check(t, db.Flush())
			time.Sleep(time.Millisecond) // the cleaner may sleep until a reader has left
			synctest.Wait()
		}
		flush()
		flush()
		resume, done := make(chan struct{}), make(chan error)
		hold := func(op vfs.Op) error {
			if op.Kind == vfs.OpCreate {
				hook.Store(nil)
				<-resume
			}
			return nil
		}
		hook.Store(&hold)
		go func() { done <- db.Compact(t.Context(), nil, nil) }()
		synctest.Wait()
		mem := db.state.Load().mem
		flush()
		if refs := mem.refs.Load(); refs != 0 {
			t.Errorf("the flushed memtable has %d references", refs)
		}
		close(resume)
		check(t, <-done)
		check(t, db.Check())
	})
}
