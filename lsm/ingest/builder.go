// Package ingest builds sorted tables outside a database, for DB.Ingest of package lsm.
//
// Loading sorted data this way writes each byte once, whereas Put writes it to the WAL, to an
// SSTable, and again in every compaction. A [Builder] needs no open database, so tables may be
// built by another process or on another machine. To use several cores, give each Builder its own
// key range and ingest all files together.
//
// Tables cannot contain range deletions, and the SSTable files of Pebble and RocksDB are not
// accepted. Ingest consumes the files, so copy them first to load several databases, and build them
// again after a crash during Ingest. It avoids a copy if they are on the database's file system and
// that supports hard links. A program that has the database open can set IngestOptions.Build
// instead of using a Builder.
//
// A background compaction rewrites an ingested table only if other tables have keys within its
// range, to reclaim deleted data, or to join many small tables.
package ingest

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"path/filepath"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/staging"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// Options configures a Builder. The zero value selects the defaults.
type Options struct {
	// FS is the file system to write to. Nil means the operating system's file system.
	FS vfs.FS
	// TableBytes is the file size at which the next file is started. 0 means 64 MiB.
	TableBytes int64
	// These fields have the same meaning and defaults as in lsm.Options. They need not match those
	// of the database. The tables are compressed as in the bottom level. The size of the database
	// is unknown here, so the default of BlockBytes is always 4096.
	BlockBytes       int
	FilterBitsPerKey int
	Compression      kv.Compression
}

var (
	// ErrOrder means that a key is not greater than the previous one.
	ErrOrder = staging.ErrOrder
	// ErrFinished means that a Builder was used after Finish or Abort.
	ErrFinished = errors.New("table builder is finished")
)

// Builder writes pairs and deletions, in strictly ascending bytewise key order, to table files.
// Every Builder must be ended with Finish or Abort. It is not safe for concurrent use.
//
// The first error is permanent: the Builder deletes its files, and every later call returns that
// error. It is therefore enough to check the result of Finish.
type Builder struct {
	dir     string
	options Options
	err     error

	table   sstable.Writer
	current *output     // nil between files
	syncing *output     // the previous file, which may not be synced yet
	buffers chan []byte // the free list that the outputs share
	paths   []string    // of all files so far
	lastKey []byte      // the previous key
}

// NewBuilder returns a Builder that creates its files, with unique names, in dir. It creates dir if
// necessary. dir should be on the same file system as the database, or Ingest must copy the files.
func NewBuilder(dir string, o Options) (*Builder, error) {
	if o.TableBytes < 0 {
		return nil, fmt.Errorf("invalid TableBytes %d: must not be negative", o.TableBytes)
	}
	if o.FS == nil {
		o.FS = vfs.OS
	}
	o.TableBytes = cmp.Or(o.TableBytes, 64<<20)
	if err := datadir.MakeDir(o.FS, dir, nil); err != nil {
		return nil, fmt.Errorf("create a directory for tables: %w", datadir.MarkDiskFull(err))
	}
	return &Builder{dir: dir, options: o, buffers: newBuffers()}, nil
}

// Put adds a pair, copying both key and value. The size limits are those of the database.
func (b *Builder) Put(key, value []byte) error { return b.add(key, kv.KindPut, value) }

// Delete adds a deletion, which removes key from the database that ingests the tables.
func (b *Builder) Delete(key []byte) error { return b.add(key, kv.KindDelete, nil) }

func (b *Builder) add(key []byte, kind kv.Kind, value []byte) error {
	switch {
	case b.err != nil:
		return b.err
	case len(key) == 0 || len(key) > kv.MaxKeyBytes:
		return b.fail(&kv.KeySizeError{Bytes: len(key)})
	case len(value) > kv.MaxValueBytes:
		return b.fail(&kv.ValueSizeError{Bytes: len(value)})
	case bytes.Compare(key, b.lastKey) <= 0:
		return b.fail(fmt.Errorf("%w: %.100q after %.100q", ErrOrder, key, b.lastKey))
	}

	b.lastKey = append(b.lastKey[:0], key...)
	if b.current == nil {
		if err := b.startTable(); err != nil {
			return b.fail(err)
		}
	}

	err := b.table.Add(sstable.MakeKey(key, 0, kind), value)
	if err == nil && b.isFull() {
		err = b.endTable()
	}
	if err != nil {
		return b.fail(err)
	}
	return nil
}

// isFull reports whether the current table has reached its size. The estimate is too costly to
// compute for every entry, so it is used only near the end.
func (b *Builder) isFull() bool {
	const near = 2 << 20
	return b.current.bytes+near >= b.options.TableBytes &&
		int64(b.table.EstimatedBytes()) >= b.options.TableBytes
}

func (b *Builder) startTable() error {
	uid := datadir.RandomID()
	path := filepath.Join(b.dir, fmt.Sprintf("external-%016x.sst", uid))
	b.paths = append(b.paths, path) // a failed Create may leave the file

	// A file system that is bound to the directory gives files the permissions of database files.
	fsys, dir, err := vfs.OpenDir(b.options.FS, b.dir)
	if err != nil {
		return err
	}
	defer dir.Close()

	file, err := fsys.Create(path)
	if err != nil {
		return err
	}

	b.current = startOutput(file, b.buffers)
	b.table.Reset(b.current, sstable.WriterOptions{UID: uid,
		Compress:   b.options.Compression != kv.NoCompression,
		Zstd:       b.options.Compression == kv.Zstd || b.options.Compression == kv.ZstdBottom,
		BlockBytes: b.options.BlockBytes, FilterBitsPerKey: b.options.FilterBitsPerKey})
	return nil
}

// endTable completes the current file, which is then synced while the next one is being built.
func (b *Builder) endTable() error {
	if _, err := b.table.Finish(); err != nil {
		return err
	}
	previous := b.syncing
	b.syncing = b.current
	b.current = nil
	b.syncing.end(true) // true: sync the file before closing it
	return previous.wait()
}

// Finish completes the tables, makes them durable and returns their paths in key order. There are
// no paths if nothing was added. The files belong to the caller until it passes them to Ingest.
func (b *Builder) Finish() (paths []string, err error) {
	if b.err != nil {
		return nil, b.err
	}

	if b.current != nil {
		err = b.endTable()
	}
	if err == nil {
		err = b.syncing.wait()
	}
	if err == nil {
		err = b.options.FS.SyncDir(b.dir)
	}
	if err != nil {
		return nil, b.fail(err)
	}
	b.err = ErrFinished
	return b.paths, nil
}

// Abort deletes the files. It does nothing after Finish or an error, so it may be deferred.
func (b *Builder) Abort() {
	if b.err == nil {
		b.discard()
		b.err = ErrFinished
	}
}

// fail deletes the files, and makes err the permanent error of b.
func (b *Builder) fail(err error) error {
	b.discard()
	b.err = fmt.Errorf("build tables in %s: %w", b.dir, datadir.MarkDiskFull(err))
	return b.err
}

func (b *Builder) discard() {
	if b.current != nil {
		b.current.end(false) // false: close the file without a sync
	}
	_ = b.current.wait() // the contents no longer matter
	_ = b.syncing.wait()
	for _, path := range b.paths {
		_ = b.options.FS.Remove(path) // this error must not replace the original one
	}
}
