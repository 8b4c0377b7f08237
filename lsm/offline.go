package lsm

import (
	"kvd/lsm/internal/manifest"
	"kvd/lsm/vfs"
)

// Elsewhere describes a remote SSTable that a checkpoint needs as a local file. File is the base
// name that the file must have, Object names the object with its contents, and Bytes is its size.
type Elsewhere = manifest.Elsewhere

// Localize rewrites the manifest of a checkpoint to list all SSTables as local files, and returns
// the SSTables that the caller must download. The checkpoint is not a valid database until those
// files are in place. After that it needs no object store. The checkpoint keeps the tail files of
// the remote SSTables, which protect their objects from deletion.
func Localize(fsys vfs.FS, dir string) (away []Elsewhere, err error) {
	return manifest.Localize(fsys, dir)
}

// LevelTable is an SSTable (Meta) and its Level in the LSM tree.
type LevelTable = manifest.LevelTable

// RemovedTable identifies an SSTable that an edit removes from the tree, by Level and Num.
type RemovedTable = manifest.RemovedTable
