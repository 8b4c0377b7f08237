package lsm

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// Checkpoint creates an independent copy of the database in dir. The copy contains every write that
// completed before the call and a prefix of the concurrent writes. It is durable when Checkpoint
// returns.
//
// dir must be empty or not exist. SSTables are shared through hard links, so a checkpoint is cheap,
// and dir must be on the same file system as the database.
func (db *DB) Checkpoint(dir string) error {
	if err := db.Flush(); err != nil {
		return err
	}
	if err := db.beginCall(); err != nil {
		return err
	}
	defer db.endCall()
	s := db.acquireState()
	defer db.releaseState(s)
	err := s.checkRestored()
	if err == nil {
		err = db.checkpoint(dir, s)
	}
	if err != nil {
		return fmt.Errorf("create checkpoint in %s: %w", dir, err)
	}
	return nil
}

func (db *DB) checkpoint(dir string, s *readState) (err error) {
	outside, v := db.baseFS, s.version
	if dir, err = datadir.AbsPath(outside, dir); err != nil {
		return err
	}
	err = checkEmpty(outside, dir)
	isNew := errors.Is(err, fs.ErrNotExist)
	if err != nil && !isNew {
		return err
	}
	if err := datadir.MakeDir(outside, dir, db.opts.FS); err != nil {
		return err
	}
	// Take the lock, because another checkpoint may be writing to the same directory.
	fsys, held, err := datadir.OpenToWrite(outside, dir)
	if err != nil {
		return err
	}
	defer held.Close()
	if err := checkEmpty(fsys, dir); err != nil {
		return err
	}
	var linked []string
	m := manifest.Writer{FS: fsys, Dir: dir, DirSync: &datadir.Syncer{FS: fsys, Dir: dir},
		PrewriteBytes: db.opts.prewriteBytes(), Remover: &datadir.Remover{FS: fsys},
		Application: db.ApplicationID()}
	defer func() {
		_ = fsys.Remove(filepath.Join(dir, datadir.LockName)) // a leftover lock file is harmless
		m.Abandon()
		if err != nil && !m.MayBeCurrent { // keep the files if CURRENT may exist
			for _, name := range linked {
				_ = fsys.Remove(name) // so that the next try finds the directory empty
			}
			if isNew {
				_ = outside.Remove(dir) // fails if it contains other files
			}
		}
	}()
	for _, tables := range v.tables {
		for _, t := range tables {
			if db.ctx.Err() != nil {
				return ErrClosed
			}
			name := datadir.LocalName(dir, t.meta)
			if err := vfs.Link(db.opts.FS, t.name, fsys, name); err != nil {
				return err
			}
			linked = append(linked, name)
		}
	}
	whole := func() *manifest.Edit {
		return &manifest.Edit{DatabaseID: db.databaseID, NextFile: db.fileNum.Load(),
			Added:   v.all(),
			LastSeq: db.tablesSeq(), Deleted: s.ranges.Within(0, s.flushed())}
	}
	return m.Append(nil, whole, db.newFileNum)
}

// checkEmpty fails if dir does not exist or contains anything other than a lock file.
func checkEmpty(fsys vfs.FS, dir string) error {
	names, err := fsys.List(dir)
	isOther := func(name string) bool { return name != datadir.LockName }
	if err == nil && slices.ContainsFunc(names, isOther) {
		return fmt.Errorf("%w: the directory is not empty", fs.ErrExist)
	}
	return err
}

// tablesSeq returns an upper bound of the sequence numbers in all SSTables. It comes from the
// manifest, because compactions zero the sequence numbers in the bottom level.
func (db *DB) tablesSeq() sstable.Seq {
	db.installing.Lock()
	defer db.installing.Unlock()
	return db.lastSeq
}
