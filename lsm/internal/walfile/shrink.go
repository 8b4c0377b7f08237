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
// the ready segments to their headers; [Pool] defines these states. A concurrent Take waits for it.
func (p *Pool) Trim() error {
	p.Files.Lock()
	defer p.Files.Unlock()

	errs := p.removeSpares()
	p.mu.Lock()
	ready := p.ready
	p.ready = nil
	p.mu.Unlock()

	for _, r := range ready {
		// Prewritten is the size of a recycled file, and 0 for a new one, which has only its
		// header.
		if r.Header.Prewritten > wal.HeaderBytes {
			r.Header.Prewritten = 0
			errs = append(errs, r.File.Truncate(wal.HeaderBytes))
		}
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	p.ready = append(p.ready, ready...) // one that PutBack has returned meanwhile is older
	return errors.Join(errs...)
}

// Shrink leaves only what recovery needs, after the WAL has been closed. needed is the number of
// the oldest segment that the durable manifest still needs. Shrink removes the segments below it,
// and the spare and ready ones. It truncates the others to their extents, the lengths that their
// records take. An error means only that some space remains in use.
func (p *Pool) Shrink(needed uint64, extents []wal.Extent) error {
	p.Files.Lock()
	defer p.Files.Unlock()

	errs := p.removeSpares()
	p.mu.Lock()
	ready := p.ready
	taken := p.taken
	p.ready = nil
	p.taken = nil
	p.mu.Unlock()

	for _, r := range ready {
		errs = append(errs, r.File.Close(), p.Remover.Remove(datadir.LogName(p.Dir, r.Num)))
	}

	for _, num := range taken {
		if num < needed { // its flush ended after the WAL was closed
			errs = append(errs, p.Remover.Remove(datadir.LogName(p.Dir, num)))
		}
	}

	for _, e := range extents {
		if e.Segment >= needed {
			name := datadir.LogName(p.Dir, e.Segment)
			errs = append(errs, datadir.Truncate(p.FS, name, e.Bytes))
		}
	}
	return errors.Join(errs...)
}

// removeSpares removes the spare files. The caller holds Files.
func (p *Pool) removeSpares() (errs []error) {
	for old, ok := p.takeSpare(); ok; old, ok = p.takeSpare() {
		errs = append(errs, p.Remover.Remove(datadir.LogName(p.Dir, old.num)))
	}
	return errs
}

// Abandon removes the spare, ready and taken segments. The taken ones must be closed and unwritten.
// Recovery calls it if the disk has no space to start a new WAL.
func (p *Pool) Abandon() error { return p.Shrink(math.MaxUint64, nil) }
