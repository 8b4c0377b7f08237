package walfile

import (
	"errors"
	"slices"
	"sync"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
	"kvd/wal"
)

// Segment is a WAL segment file that is ready for records.
type Segment struct {
	Num    uint64
	File   vfs.File
	Header wal.Header
}

// Pool creates WAL segments ahead of their use and recycles obsolete ones. A file whose blocks have
// been written before syncs faster than one that grows, and creating a segment takes several syncs,
// for which no writer should wait. Set the exported fields before the first call.
//
// A segment is ready once it has been created, taken while the WAL uses it, and spare once it is
// obsolete and its file awaits reuse.
//
// Invariant: a file with a segment's name has a durable header with that segment's number. The
// header is written and synced under a temporary name, so an invalid header is always corruption.
type Pool struct {
	FS            vfs.FS
	Dir           string
	DirSync       *datadir.Syncer
	NewFileNum    func() uint64
	LogID         uint64 // the database ID, which every header records
	PrewriteBytes int64  // step in which segments are extended ahead of syncs
	Remover       *datadir.Remover

	Files sync.Mutex // held while files are created, renamed or removed; locked before mu

	mu    sync.Mutex      // never held during I/O, because commits take it
	ready []*Segment      // prepared, in ascending order
	spare []spareSegment  // obsolete and available for reuse, oldest first
	taken []uint64        // in use, in ascending order
	unfit map[uint64]bool // must not be reused
}

type spareSegment struct {
	num   uint64
	bytes int64
}

const (
	maxSpare = 2
	// ReadyTarget is the number of segments to keep prepared. Two memtables can fill in quick
	// succession, and creating a segment takes three syncs, which queue behind flush and compaction
	// I/O.
	ReadyTarget = 2
)

// Prepare creates segments until n calls of Take can return without I/O.
func (p *Pool) Prepare(n int) error {
	p.Files.Lock()
	defer p.Files.Unlock()

	for {
		p.mu.Lock()
		enough := len(p.ready) >= n
		p.mu.Unlock()
		if enough {
			return nil
		}

		next, err := p.create()
		if err != nil {
			return err
		}

		p.mu.Lock()
		p.ready = append(p.ready, next)
		p.mu.Unlock()
	}
}

// Take returns a segment whose header and name are durable.
func (p *Pool) Take() (*Segment, error) {
	if next := p.takeReady(); next != nil {
		return next, nil
	}

	p.Files.Lock()
	defer p.Files.Unlock()

	if next := p.takeReady(); next != nil { // created while waiting for the lock
		return next, nil
	}

	next, err := p.create()
	if err != nil {
		return nil, err
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	p.taken = append(p.taken, next.Num)
	return next, nil
}

func (p *Pool) takeReady() *Segment {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.ready) == 0 {
		return nil
	}
	next := p.ready[0]
	p.ready = slices.Delete(p.ready, 0, 1)
	p.taken = append(p.taken, next.Num)
	return next
}

// PutBack returns the most recently taken segment, which must be unwritten. Otherwise every failed
// attempt to allocate a memtable would leak a file.
func (p *Pool) PutBack(unused *Segment) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.taken = slices.DeleteFunc(p.taken, func(num uint64) bool { return num == unused.Num })
	p.ready = slices.Insert(p.ready, 0, unused)
}

// takeSpare removes the most recently retired file from spare. It is the likeliest to be in the
// page cache.
func (p *Pool) takeSpare() (old spareSegment, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := len(p.spare)
	if n == 0 {
		return old, false
	}
	old = p.spare[n-1]
	p.spare = p.spare[:n-1]
	return old, true
}

// create creates a segment, reusing a spare file if there is one. The caller holds Files.
func (p *Pool) create() (*Segment, error) {
	num := p.NewFileNum()
	name := datadir.LogName(p.Dir, num)
	temp := name + datadir.TempSuffix
	// A failed sync of the directory by any goroutine may lose the new name. The mark makes Sync
	// below fail in that case.
	mark := p.DirSync.Mark()
	h := wal.Header{Segment: num, Nonce: datadir.RandomID(), Log: p.LogID,
		PrewriteBytes: p.PrewriteBytes}

	var f vfs.File
	var err error
	if old, ok := p.takeSpare(); ok {
		err = p.FS.Rename(datadir.LogName(p.Dir, old.num), temp)
		if err == nil {
			f, err = p.FS.OpenReadWrite(temp)
		}
		if err != nil {
			// The file has either this name or temp.
			_ = p.Remover.Remove(datadir.LogName(p.Dir, old.num))
		}

		// The blocks of a recycled file have been written, so the WAL need not extend it.
		h.Prewritten = old.bytes
	} else {
		f, err = p.FS.Create(temp)
	}

	if err != nil {
		_ = p.Remover.Remove(temp)
		return nil, err
	}

	err = wal.WriteHeader(f, h)
	if err == nil {
		err = p.FS.Rename(temp, name)
	}
	if err == nil {
		err = p.DirSync.Sync(mark)
	}

	if err != nil {
		_ = f.Close() // report the first error
		_ = p.Remover.Remove(temp)
		_ = p.Remover.Remove(name) // the rename may have happened
		return nil, err
	}
	return &Segment{Num: num, File: f, Header: h}, nil
}

// Retire recycles or removes all taken segments up to number, whose records must be in durable
// SSTables. That includes older segments that the WAL could not release earlier.
func (p *Pool) Retire(number uint64) error {
	p.Files.Lock()
	defer p.Files.Unlock()

	var errs []error
	for {
		num, unfit, ok := p.popOldestTaken(number)
		if !ok {
			return errors.Join(errs...)
		}
		name := datadir.LogName(p.Dir, num)
		size, err := p.FS.Size(name)
		if err == nil && !unfit && p.keepSpare(spareSegment{num, size}) {
			continue
		}
		errs = append(errs, err, p.Remover.Remove(name))
	}
}

// popOldestTaken removes the oldest segment from taken and returns it, unless it is above number.
func (p *Pool) popOldestTaken(number uint64) (num uint64, unfit, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.taken) == 0 || p.taken[0] > number {
		return 0, false, false
	}
	num = p.taken[0]
	p.taken = p.taken[1:]
	unfit = p.unfit[num]
	delete(p.unfit, num)
	return num, unfit, true
}

// keepSpare keeps a file for reuse. It returns false if there are enough spare files.
func (p *Pool) keepSpare(old spareSegment) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.spare) >= maxSpare {
		return false
	}
	p.spare = append(p.spare, old)
	return true
}

// PreventReuse makes Retire remove the segment instead of recycling it. It is for a corrupt
// segment, and for a mostly unsynced one, whose reuse would cause needless disk writes.
func (p *Pool) PreventReuse(num uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.unfit == nil {
		p.unfit = make(map[uint64]bool)
	}
	p.unfit[num] = true
}

// Pause stops segment files from being created or retired until the caller calls resume. It returns
// the numbers of all segments and of those that are taken. It calls observe at the instant that the
// lists describe. A segment that is taken later was ready at that instant, so all includes it.
func (p *Pool) Pause(observe func()) (all, taken []uint64, resume func()) {
	p.Files.Lock()
	p.mu.Lock()
	defer p.mu.Unlock()

	observe()
	all = slices.Clone(p.taken)
	for _, spare := range p.spare {
		all = append(all, spare.num)
	}
	for _, r := range p.ready {
		all = append(all, r.Num)
	}
	return all, slices.Clone(p.taken), p.Files.Unlock
}

// Close closes the files of the ready segments.
func (p *Pool) Close() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	var errs []error
	for _, r := range p.ready {
		errs = append(errs, r.File.Close())
	}
	p.ready = nil
	return errors.Join(errs...)
}
