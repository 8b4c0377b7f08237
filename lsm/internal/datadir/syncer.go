package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"sync"

	"kvd/lsm/vfs"
)

// Syncer syncs a directory in which flushes, compactions, the WAL and the manifest create and
// rename files concurrently.
//
// A failed sync may lose any pending directory entry, including those of other goroutines, and the
// next sync then succeeds without them. A caller therefore calls Mark before it creates its first
// file and passes the mark to Sync, which fails if any sync has failed since then.
type Syncer struct {
	FS  vfs.FS
	Dir string

	mu       sync.Mutex // serializes syncs, so that none succeeds while another is failing
	failures uint64
	cause    error // error of the last failed sync
}

// SyncMark is the number of failed syncs at the time of a call to Mark.
type SyncMark uint64

// ErrNamesLost means that the sync of another goroutine has failed since the mark.
var ErrNamesLost = errors.New("directory sync failed; recently created files may be lost")

// Mark returns the value to pass to Sync for the files that are created from now on.
func (d *Syncer) Mark() SyncMark {
	d.mu.Lock()
	defer d.mu.Unlock()
	return SyncMark(d.failures)
}

// Sync makes durable all directory entries that were created since the mark was taken. After an
// error, the caller must abandon those files.
func (d *Syncer) Sync(since SyncMark) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.FS.SyncDir(d.Dir); err != nil {
		d.failures++
		d.cause = err
		return err
	}
	return d.lostLocked(since)
}

// Explain adds the probable cause to err if it reports a missing file and a sync has failed since
// the mark. It is for callers that use the name of a new file before they call Sync.
func (d *Syncer) Explain(err error, since SyncMark) error {
	if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if lost := d.lostLocked(since); lost != nil {
		return fmt.Errorf("%w: %w", err, lost)
	}
	return err
}

func (d *Syncer) lostLocked(since SyncMark) error {
	if SyncMark(d.failures) != since {
		return fmt.Errorf("%w: %w", ErrNamesLost, d.cause)
	}
	return nil
}

// SyncLogs makes the WAL segments and manifests in dir durable as they are. It needs no space. Open
// uses it on a full disk, where it cannot flush what it has recovered, so that readers still see
// only durable data.
func SyncLogs(fsys vfs.FS, dir string) error {
	names, err := fsys.List(dir)
	if err != nil {
		return err
	}

	for _, base := range names {
		if kind, _ := ParseName(base); kind != FileLog && kind != FileManifest {
			continue
		}
		f, err := fsys.OpenReadWrite(filepath.Join(dir, base))
		if err != nil {
			return err
		}
		if err := errors.Join(f.Sync(), f.Close()); err != nil {
			return err
		}
	}

	return fsys.SyncDir(dir)
}
