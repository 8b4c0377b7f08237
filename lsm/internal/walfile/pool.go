package walfile

import (
	"errors"
	"slices"
	"sync"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
	"kvd/wal"
)

// segment is a log file that is ready to take records.
type segment struct {
	Num    uint64
	File   vfs.File
	Header wal.Header
}

// Pool prepares log files ahead of their use and reuses old ones: a file whose blocks are
// allocated and written is synced faster than one that grows, and preparing takes several syncs
// that no writer should wait for.
//
// Invariant: a file with a segment's name has a durable header with that segment's number. The
// header is written and synced under a temporary name, so a damaged header is always damage.
type Pool struct {
	FS            vfs.FS
	Dir           string
	DirSync       *datadir.Syncer
	NewFileNum    func() uint64
	LogID         uint64 // the identity of the database
	PrewriteBytes int64  // in which they grow ahead of syncs
	Remover       *datadir.Remover

	Files sync.Mutex // held over what makes, renames or removes files; before mu

	mu      sync.Mutex      // never held over I/O: a commit takes it
	ready   []*segment      // ascending
	spare   []spareSegment  // no longer needed, oldest first
	taken   []uint64        // and not retired, ascending
	corrupt map[uint64]bool // not to be reused: damage was found there
}

type spareSegment struct {
	num   uint64
	bytes int64
}

const (
	maxSpare = 2
	// ReadyTarget is how many are made ahead: memtables can become full two at a time, and to
	// make one takes three syncs, behind all that flushes and compactions are writing.
	ReadyTarget = 2
)

// Prepare makes sure that the next n takes do not wait.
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
func (s *Pool) Take() (*segment, error) {
	if next := s.takeReady(); next != nil {
		return next, nil
	}
	s.Files.Lock()
	defer s.Files.Unlock()
	if next := s.takeReady(); next != nil { // made while we waited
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

func (s *Pool) takeReady() *segment {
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

// PutBack returns the segment that was taken last and not written to. Without it every attempt to
// make a memtable that fails would leave a file behind.
func (s *Pool) PutBack(unused *segment) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.taken = slices.DeleteFunc(s.taken, func(num uint64) bool { return num == unused.Num })
	s.ready = slices.Insert(s.ready, 0, unused)
}

// takeSpare takes the file that was needed last: most of it is still in memory.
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

// create makes a segment. The caller holds files.
func (s *Pool) create() (*segment, error) {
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
			_ = s.Remover.Remove(datadir.LogName(s.Dir, old.num)) // it has one of the two names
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
		_ = f.Close() // the first error is the one to tell
		_ = s.Remover.Remove(temp)
		_ = s.Remover.Remove(name) // it has one of the two names
		return nil, err
	}
	return &segment{Num: num, File: f, Header: h}, nil
}

// Retire takes the segments up to number, whose records are all in durable tables, for reuse or
// removal. An older one that the log could not release at its time goes with them.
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

// oldestTaken ends the oldest segment that is not above number.
func (s *Pool) oldestTaken(number uint64) (num uint64, unfit, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.taken) == 0 || s.taken[0] > number {
		return 0, false, false
	}
	num = s.taken[0]
	s.taken = s.taken[1:]
	unfit = s.corrupt[num]
	delete(s.corrupt, num)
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

// MarkCorrupt has a segment removed instead of reused once it is not needed.
func (s *Pool) MarkCorrupt(num uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.corrupt == nil {
		s.corrupt = make(map[uint64]bool)
	}
	s.corrupt[num] = true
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
