package walfile

import (
	"errors"
	"math"

	"kvd/lsm/internal/datadir"
	"kvd/wal"
)

// Nothing in this file syncs or needs free space. It removes only files and bytes that recovery
// ignores, so a crash may undo any subset of its steps. It truncates only files that this Pool has
// created, never those of an earlier run, to which a copy of the directory may have hard links.

// Trim releases the recycled space of an idle database. It removes the spare files and truncates
// the ready segments to their headers. A concurrent Take waits for it.
func (s *Pool) Trim() error {
	s.Files.Lock()
	defer s.Files.Unlock()

	errs := s.removeSpares()
	s.mu.Lock()
	ready := s.ready
	s.ready = nil
	s.mu.Unlock()

	for _, r := range ready {
		if r.Header.Prewritten > wal.HeaderBytes {
			r.Header.Prewritten = 0
			errs = append(errs, r.File.Truncate(wal.HeaderBytes))
		}
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.ready = append(s.ready, ready...) // a segment that was put back meanwhile is older
	return errors.Join(errs...)
}

// Shrink leaves only what recovery needs, after the WAL has been closed. It removes the spare and
// ready segments and those below needed, which the durable manifest must have made obsolete. It
// truncates the others to their extents. An error means only that some space remains in use.
func (s *Pool) Shrink(needed uint64, extents []wal.Extent) error {
	s.Files.Lock()
	defer s.Files.Unlock()

	errs := s.removeSpares()
	s.mu.Lock()
	ready := s.ready
	taken := s.taken
	s.ready = nil
	s.taken = nil
	s.mu.Unlock()

	for _, r := range ready {
		errs = append(errs, r.File.Close(), s.Remover.Remove(datadir.LogName(s.Dir, r.Num)))
	}

	for _, num := range taken {
		if num < needed { // its flush ended after the WAL was closed
			errs = append(errs, s.Remover.Remove(datadir.LogName(s.Dir, num)))
		}
	}

	for _, e := range extents {
		if e.Segment >= needed {
			name := datadir.LogName(s.Dir, e.Segment)
			errs = append(errs, datadir.Truncate(s.FS, name, e.Bytes))
		}
	}
	return errors.Join(errs...)
}

// removeSpares removes the spare files. The caller holds Files.
func (s *Pool) removeSpares() (errs []error) {
	for old, ok := s.takeSpare(); ok; old, ok = s.takeSpare() {
		errs = append(errs, s.Remover.Remove(datadir.LogName(s.Dir, old.num)))
	}
	return errs
}

// Abandon removes the taken segments, which must be closed and unwritten.
func (s *Pool) Abandon() error { return s.Shrink(math.MaxUint64, nil) }
