package lsm

import (
	"fmt"
	"path/filepath"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// Elsewhere describes a remote SSTable that a checkpoint needs as a local file.
type Elsewhere struct {
	File   string // base name that the local file must have
	Object string // name of the object, which has exactly the contents of the file
	Bytes  int64
}

// Localize rewrites the manifest of a checkpoint to list all SSTables as local files, and returns
// the SSTables that the caller must download. The checkpoint is not a valid database until those
// files are in place. After that it needs no object store. The checkpoint keeps the tail files of
// the remote SSTables, which protect their objects from deletion.
func Localize(fsys vfs.FS, dir string) (away []Elsewhere, err error) {
	num, err := datadir.ReadCurrent(fsys, dir)
	if err != nil {
		return nil, err
	}
	var s manifestState
	if err := readManifest(fsys, dir, num, s.apply); err != nil {
		return nil, err
	}
	whole := s.whole()
	for _, a := range whole.added {
		if m := a.meta; m.Away() {
			away = append(away, Elsewhere{File: filepath.Base(datadir.TableName(dir, m.Num)),
				Object: objectName(m.Num, m.Object), Bytes: int64(m.Bytes)})
			m.Object = sstable.ObjectID{}
		}
	}
	if away == nil {
		return nil, nil
	}
	objects{}.state(whole)
	id, err := readApplicationID(fsys, dir, num)
	if err != nil {
		return nil, err
	}
	next := whole.nextFile
	whole.nextFile++
	m := manifest{fs: fsys, dir: dir, dirSync: &datadir.Syncer{FS: fsys, Dir: dir}, step: 1 << 20,
		remover: &datadir.Remover{FS: fsys}, application: id, num: num}
	defer m.abandon()
	if err := m.restart(whole, next); err != nil {
		return nil, fmt.Errorf("write the manifest of %s: %w", dir, err)
	}
	return away, nil
}
