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
func (s *Pool) Prepare(n int) error {
	s.Files.Lock()
	defer s.Files.Unlock()

	for {
		s.mu.Lock()
		enough := len(s.ready) >= n
		s.mu.Unlock()
		if enough {
			return nil
		}
		next, err := s.create()
		if err != nil {
			return err
		}
		s.mu.Lock()
		s.ready = append(s.ready, next)
		s.mu.Unlock()
	}
}

// Take returns a segment whose header and name are durable.
func (s *Pool) Take() (*Segment, error) {
	if next := s.takeReady(); next != nil {
		return next, nil
	}

	s.Files.Lock()
	defer s.Files.Unlock()

	if next := s.takeReady(); next != nil { // created while waiting for the lock
		return next, nil
	}

	next, err := s.create()
	if err != nil {
		return nil, err
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.taken = append(s.taken, next.Num)
	return next, nil
}

func (s *Pool) takeReady() *Segment {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.ready) == 0 {
		return nil
	}
	next := s.ready[0]
	s.ready = slices.Delete(s.ready, 0, 1)
	s.taken = append(s.taken, next.Num)
	return next
}

// PutBack returns the most recently taken segment, which must be unwritten. Otherwise every failed
// attempt to allocate a memtable would leak a file.
func (s *Pool) PutBack(unused *Segment) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.taken = slices.DeleteFunc(s.taken, func(num uint64) bool { return num == unused.Num })
	s.ready = slices.Insert(s.ready, 0, unused)
}

// takeSpare removes the most recently retired file from spare. It is the likeliest to be in the
// page cache.
func (s *Pool) takeSpare() (old spareSegment, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := len(s.spare)
	if n == 0 {
		return old, false
	}
	old = s.spare[n-1]
	s.spare = s.spare[:n-1]
	return old, true
}

// create creates a segment, reusing a spare file if there is one. The caller holds Files.
func (s *Pool) create() (*Segment, error) {
	num := s.NewFileNum()
	name := datadir.LogName(s.Dir, num)
	temp := name + datadir.TempSuffix
	mark := s.DirSync.Mark()
	h := wal.Header{Segment: num, Nonce: datadir.RandomID(), Log: s.LogID,
		PrewriteBytes: s.PrewriteBytes}
	var f vfs.File
	var err error
	if old, ok := s.takeSpare(); ok {
		if err = s.FS.Rename(datadir.LogName(s.Dir, old.num), temp); err == nil {
			f, err = s.FS.OpenReadWrite(temp)
		}
		if err != nil {
			// The file has either this name or temp.
			_ = s.Remover.Remove(datadir.LogName(s.Dir, old.num))
		}
		h.Prewritten = old.bytes
	} else {
		f, err = s.FS.Create(temp)
	}

	if err != nil {
		_ = s.Remover.Remove(temp)
		return nil, err
	}

	err = wal.WriteHeader(f, h)
	if err == nil {
		err = s.FS.Rename(temp, name)
	}
	if err == nil {
		err = s.DirSync.Sync(mark)
	}

	if err != nil {
		_ = f.Close() // report the first error
		_ = s.Remover.Remove(temp)
		_ = s.Remover.Remove(name) // the rename may have happened
		return nil, err
	}
	return &Segment{Num: num, File: f, Header: h}, nil
}

// Retire recycles or removes all taken segments up to number, whose records must be in durable
// SSTables. That includes older segments that the WAL could not release earlier.
func (s *Pool) Retire(number uint64) error {
	s.Files.Lock()
	defer s.Files.Unlock()
	var errs []error
	for {
		num, unfit, ok := s.oldestTaken(number)
		if !ok {
			return errors.Join(errs...)
		}
		name := datadir.LogName(s.Dir, num)
		size, err := s.FS.Size(name)
		if err == nil && !unfit && s.keep(spareSegment{num, size}) {
			continue
		}
		errs = append(errs, err, s.Remover.Remove(name))
	}
}

// oldestTaken removes the oldest segment from taken and returns it, unless it is above number.
func (s *Pool) oldestTaken(number uint64) (num uint64, unfit, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.taken) == 0 || s.taken[0] > number {
		return 0, false, false
	}
	num = s.taken[0]
	s.taken = s.taken[1:]
	unfit = s.unfit[num]
	delete(s.unfit, num)
	return num, unfit, true
}

func (s *Pool) keep(old spareSegment) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.spare) >= maxSpare {
		return false
	}
	s.spare = append(s.spare, old)
	return true
}

// PreventReuse makes Retire remove the segment instead of recycling it.
func (s *Pool) PreventReuse(num uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.unfit == nil {
		s.unfit = make(map[uint64]bool)
	}
	s.unfit[num] = true
}

// Pause stops segment files from being created or retired until the caller calls resume. It returns
// the numbers of all segments and of those that are taken. It calls observe at the instant that the
// lists describe. A segment that is taken later was ready at that instant, so all includes it.
func (s *Pool) Pause(observe func()) (all, taken []uint64, resume func()) {
	s.Files.Lock()
	s.mu.Lock()
	defer s.mu.Unlock()
	observe()
	all = slices.Clone(s.taken)
	for _, spare := range s.spare {
		all = append(all, spare.num)
	}
	for _, r := range s.ready {
		all = append(all, r.Num)
	}
	return all, slices.Clone(s.taken), s.Files.Unlock
}

// Close closes the files of the ready segments.
func (s *Pool) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	var errs []error
	for _, r := range s.ready {
		errs = append(errs, r.File.Close())
	}
	s.ready = nil
	return errors.Join(errs...)
}
