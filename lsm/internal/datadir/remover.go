package datadir

import (
	"errors"
	"io/fs"
	"maps"
	"sync"

	"kvd/lsm/vfs"
)

// Remover removes files that are not needed any more and remembers those it could not remove: they
// take space until the next Open tries again, and Check has to tell them from files that were
// forgotten. Its methods may be called concurrently.
type Remover struct {
	FS vfs.FS

	mu     sync.Mutex
	failed map[string]struct{} // paths
}

// Remove removes a file, never anything else of that name. A file that is not there is no error:
// some callers clean up after a step that may or may not have made it.
func (r *Remover) Remove(name string) error {
	err := vfs.RemoveFile(r.FS, name)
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
