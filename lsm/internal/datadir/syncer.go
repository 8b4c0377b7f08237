package datadir

import (
	"errors"
	"fmt"
	"sync"

	"kvd/lsm/vfs"
)

// Syncer makes the names in a directory durable for those who create and rename files there side
// by side: flushes, compactions, the log, the manifest.
//
// A sync that fails may lose what it was to make durable, and then the next one succeeds without
// it. The one who meets the error is not the only one whose names are lost. So whoever wants names
// to be durable takes a mark before it makes the first of them, and its sync fails when any sync
// has failed since the mark.
type Syncer struct {
	FS  vfs.FS
	Dir string

	mu       sync.Mutex // one sync at a time: none succeeds beside one that fails
	failures uint64
	cause    error // of the last one
}

// SyncMark is a moment in the life of a directory.
type SyncMark uint64

var ErrNamesLost = errors.New("directory sync failed; recently created files may be lost")

func (d *Syncer) Mark() SyncMark {
	d.mu.Lock()
	defer d.mu.Unlock()
	return SyncMark(d.failures)
}

// Sync makes every name durable that was made after the mark was taken and before the call. After
// an error those names must be given up.
func (d *Syncer) Sync(since SyncMark) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.FS.SyncDir(d.Dir); err != nil {
		d.failures++
		d.cause = err
		return err
	}
	if SyncMark(d.failures) != since {
		return fmt.Errorf("%w: %w", ErrNamesLost, d.cause)
	}
	return nil
}
