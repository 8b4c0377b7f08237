package manifest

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
// the SSTables that the caller must download. See lsm.Localize.
func Localize(fsys vfs.FS, dir string) (remote []Elsewhere, err error) {
	num, err := datadir.ReadCurrent(fsys, dir)
	if err != nil {
		return nil, err
	}

	var s State
	if err := Read(fsys, dir, num, s.Apply); err != nil {
		return nil, err
	}

	snapshot := s.Snapshot()
	for _, a := range snapshot.Added {
		if m := a.Meta; m.IsRemote() {
			remote = append(remote, Elsewhere{File: filepath.Base(datadir.TableName(dir, m.Num)),
				Object: ObjectName(m.Num, m.Object), Bytes: int64(m.Bytes)})
			m.Object = sstable.ObjectID{}
		}
	}

	if remote == nil {
		return nil, nil
	}

	// The result uses no object store, so clear the owner and the other records of one.
	Objects{}.AddTo(snapshot)
	id, err := ReadApplicationID(fsys, dir, num)
	if err != nil {
		return nil, err
	}

	next := snapshot.NextFile
	snapshot.NextFile++
	m := Writer{FS: fsys, Dir: dir, DirSync: &datadir.Syncer{FS: fsys, Dir: dir},
		Remover: &datadir.Remover{FS: fsys}, Application: id, Num: num}
	defer m.Abandon()

	if err := m.rotate(snapshot, next); err != nil {
		return nil, fmt.Errorf("write the manifest of %s: %w", dir, err)
	}
	return remote, nil
}
