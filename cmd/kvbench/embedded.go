package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"kvd/bench"
	"kvd/lsm"
	"kvd/lsm/vfs"
)

// embedded is a store that runs the engine in this process. It is safe for concurrent use.
type embedded struct {
	ctx        context.Context
	db         *lsm.DB
	durability lsm.Durability
	counters   *counters
}

func openEmbedded(ctx context.Context, dir string, d lsm.Durability,
	cacheBytes int64) (store, error) {
	if err := claimDirectory(dir); err != nil {
		return nil, err
	}
	if cacheBytes == 0 {
		cacheBytes = -1 // none; 0 would mean the default
	}
	db, err := lsm.Open(dir, lsm.Options{CacheBytes: cacheBytes})
	if err != nil {
		return nil, err
	}
	return &embedded{ctx, db, d, &counters{last: db.Metrics()}}, nil
}

// markerName is the empty file that marks a database as kvbench's own.
const markerName = "KVBENCH"

// claimDirectory marks an empty or new directory, and refuses any other that kvbench does not own.
// It comes before lsm.Open, which would already change an application's database.
func claimDirectory(dir string) error {
	files, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("embedded target: %w", err)
	}

	if len(files) == 0 {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return err
		}
		return os.WriteFile(filepath.Join(dir, markerName), nil, 0o600)
	}

	if !slices.ContainsFunc(files, func(f fs.DirEntry) bool { return f.Name() == markerName }) {
		return usagef("--target embedded:%s: the directory has files such as %s, but not the "+
			"file %s that marks a database of kvbench; specify an empty or new directory", dir,
			files[0].Name(), markerName)
	}

	// A node that was started on the directory has set an application ID. A database that cannot be
	// inspected is left to lsm.Open.
	if layout, err := lsm.InspectLayout(vfs.OS, dir); err == nil && layout.Whose != 0 {
		return usagef("--target embedded:%s: the database now belongs to a node; specify an empty "+
			"or new directory", dir)
	}
	return nil
}

func (e *embedded) remote() bool       { return false }
func (e *embedded) warnings() []string { return nil }

func (e *embedded) withDurability(d lsm.Durability) bench.Target {
	return &embedded{e.ctx, e.db, d, e.counters}
}

func (e *embedded) Put(key, value []byte) error { return e.db.Put(key, value, e.durability) }

func (e *embedded) Get(dst, key []byte) ([]byte, bool, error) {
	v, err := e.db.GetTo(dst, key)
	if errors.Is(err, lsm.ErrNotFound) {
		return dst, false, nil
	}
	return v, err == nil, err
}

func (e *embedded) Scan(start []byte, n int, fn func(key, value []byte) bool) (int, error) {
	it := e.db.NewIter(lsm.IterOptions{})
	seen := 0
	for ok := seen != n && it.SeekGE(start); ok; ok = seen != n && it.Next() {
		seen++
		if !fn(it.Key(), it.Value()) {
			break
		}
	}
	return seen, errors.Join(it.Err(), it.Close())
}

func (e *embedded) Settle() error {
	return settle(e.ctx, e.db.Flush, func() (lsm.Metrics, error) { return e.db.Metrics(), nil })
}

func (e *embedded) Stats() []bench.Stat { return e.counters.since(e.db.Metrics()) }
func (e *embedded) Close() error        { return e.db.Close() }

// settle flushes the memtable, and waits until several consecutive polls find no flush or
// compaction in progress. It polls because a remote node offers no notification.
func settle(ctx context.Context, flush func() error, poll func() (lsm.Metrics, error)) error {
	const pause, idlePolls = 20 * time.Millisecond, 3
	if err := flush(); err != nil {
		return err
	}

	for idle := 0; idle < idlePolls; idle++ {
		m, err := poll()
		if err != nil {
			return err
		}
		if m.CompactionsRunning > 0 || m.MemtablesFrozen > 0 {
			idle = -1
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return ctx.Err()
		}
	}

	return nil
}
