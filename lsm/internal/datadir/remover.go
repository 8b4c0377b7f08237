package datadir

import (
	"errors"
	"io/fs"
	"maps"
	"sync"

	"kvd/lsm/vfs"
)

// Remover deletes obsolete files and remembers the failures. Such files remain until the next Open,
// and DB.Check must distinguish them from leaked files. A Remover is safe for concurrent use.
type Remover struct {
	FS vfs.FS

	mu     sync.Mutex
	failed map[string]struct{} // paths
}

// Remove deletes name only if it is a regular file. A missing file is not an error, because some
// callers clean up after a step that may not have created it.
func (r *Remover) Remove(name string) error {
	return r.record(name, vfs.RemoveFile(r.FS, name))
}

// RemoveFound is like Remove, for a file of which only the name is known. It fails unless the
// contents show that the engine has written the file.
func (r *Remover) RemoveFound(name string) error {
	if err := checkOwn(r.FS, name); err != nil {
		return r.record(name, err)
	}
	return r.Remove(name)
}

// record remembers the result of a removal.
func (r *Remover) record(name string, err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		err = nil
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	if err == nil {
		delete(r.failed, name)
		return nil
	}
	if r.failed == nil {
		r.failed = make(map[string]struct{})
	}
	r.failed[name] = struct{}{}
	return err
}

// Leftovers returns the files that could not be removed.
func (r *Remover) Leftovers() map[string]struct{} {
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.failed)
}
