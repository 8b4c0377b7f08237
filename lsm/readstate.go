package lsm

import (
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/memindex"
	"kvd/lsm/internal/rangedel"
	"kvd/sstable"
	"kvd/sstable/rcu"
)

// readState is everything a read looks at, newest first: the memtable being filled, the frozen
// ones, the tables. It is immutable; whenever one of the parts changes a new one is made current.
//
// A Get uses the current state inside an rcu section. Iterators live longer and hold a reference.
// A state that is not current goes to the cleaner, and once more with its last reference. The
// cleaner waits for the Gets inside and then, unless references are left, lets go of its parts.
type readState struct {
	mem     *memtable
	frozen  []*memtable // newest first
	version *version
	ranges  rangedel.Layers // over all of them

	rangeWrites uint64 // how many commits with range tombstones there were

	refs  rcu.Counter // iterators
	freed bool        // of the cleaner
}

// get finds the newest version of user that is not newer than at and appends its value to dst. It
// fails where it would have to wait for what it may not.
func (s *readState) get(dst, user []byte, at sstable.Seq, wait readTier) ([]byte, error) {
	hash := memindex.Hash(user)
	value, trailer, ok := s.mem.get(user, hash, at)
	for i := 0; !ok && i < len(s.frozen); i++ {
		value, trailer, ok = s.frozen[i].get(user, hash, at)
	}
	var over sstable.Seq // everything older is deleted
	if len(s.ranges) > 0 {
		over = s.ranges.Over(user, at)
	}
	if ok {
		if k := (sstable.Key{Trailer: trailer}); k.Kind() == sstable.KindDelete || k.Seq() < over {
			return dst, ErrNotFound
		}
		return append(dst, value...), nil
	}
	if over > s.flushed() {
		return dst, ErrNotFound // without a look into tables
	}
	value, kind, seq, ok, err := s.version.get(dst, user, sstable.Hash(user), at, wait)
	if err != nil {
		return dst, err
	}
	if !ok || kind == sstable.KindDelete || seq < over {
		return dst, ErrNotFound
	}
	if kind == kindStub {
		return value, errStub
	}
	return value, nil
}

// acquireView returns the current state, with a reference, and a sequence number to read it at: it
// has every range tombstone up to there. Nil is as of acquireState.
func (db *DB) acquireView() (*readState, sstable.Seq) {
	for {
		s := db.acquireState()
		if s == nil {
			return nil, 0
		}
		seq := db.published.seq() // after the state, see get
		if now := db.state.Load(); now != nil && now.rangeWrites == s.rangeWrites {
			return s, seq
		}
		db.releaseState(s)
	}
}

// acquireState returns the current state with a reference, nil when the DB is closed.
func (db *DB) acquireState() *readState {
	cell := db.readers.Enter()
	s := db.state.Load()
	if s != nil {
		// s may have just been replaced. The cleaner looks at the count when it has passed the rcu
		// section that we are in: from then on references only go.
		s.refs.Add(1)
	}
	cell.Exit()
	return s
}

// tablesWhere returns the current tables of which is holds, those of the upper levels first.
func (db *DB) tablesWhere(is func(*table) bool) (all []*table) {
	s := db.acquireState()
	if s == nil {
		return nil
	}
	defer db.releaseState(s)
	for _, tables := range s.version.tables {
		for _, t := range tables {
			if is(t) {
				all = append(all, t)
			}
		}
	}
	return all
}

// releaseState gives a reference back.
func (db *DB) releaseState(s *readState) {
	s.refs.Add(-1)
	if db.state.Load() == s {
		return // whoever replaces it gives it to the cleaner
	}
	db.mu.Lock()
	if s.refs.Sum() == 0 { // whoever takes mu last sees what all have given back
		db.cleanQueue = append(db.cleanQueue, s)
		db.work.Broadcast()
	}
	db.mu.Unlock()
}

// setStateLocked makes a new state current. The caller holds mu.
func (db *DB) setStateLocked(mem *memtable, frozen []*memtable, v *version) {
	next := &readState{mem: mem, version: v, frozen: make([]*memtable, 0, len(frozen)),
		ranges: db.ranges, rangeWrites: db.rangeWrites}
	for i := len(frozen) - 1; i >= 0; i-- {
		next.frozen = append(next.frozen, frozen[i])
	}
	v.states.Add(1)
	mem.refs.Add(1)
	for _, m := range frozen {
		m.refs.Add(1)
	}
	if old := db.state.Swap(next); old != nil {
		db.oldStates[old] = struct{}{}
		db.cleanQueue = append(db.cleanQueue, old)
	}
	db.work.Broadcast()
}

// cleanLoop frees read states that nobody uses any more, and with them memtables and tables.
func (db *DB) cleanLoop() {
	defer db.loops.Done()
	db.mu.Lock()
	defer db.mu.Unlock()
	for {
		for len(db.cleanQueue) == 0 {
			if db.stopped {
				return
			}
			db.work.Wait()
		}
		dead := db.cleanQueue
		db.cleanQueue = nil
		db.cleaning = true
		db.mu.Unlock()
		db.free(dead)
		db.mu.Lock()
		db.cleaning = false
		db.work.Broadcast()
	}
}

// free lets go of those states that have no references left. It is called by one goroutine at a
// time, without mu.
func (db *DB) free(dead []*readState) {
	db.readers.Synchronize()
	defer func() {
		db.mu.Lock()
		defer db.mu.Unlock()
		for _, s := range dead {
			if s.freed {
				delete(db.oldStates, s)
			}
		}
	}()
	for _, s := range dead {
		// An iterator that holds a reference brings the state here again.
		if s.freed || s.refs.Sum() != 0 {
			continue
		}
		s.freed = true
		for _, m := range append(s.frozen, s.mem) {
			if m.refs.Add(-1) == 0 {
				db.arenas.Put(m.arena)
				m.drop()
				if db.trimTimer != nil {
					db.trimTimer.Reset(trimAfter)
				}
			}
		}
		if s.version.states.Add(-1) == 0 {
			db.freeTables(s.version)
		}
	}
}

// freeTables drops a version's tables. One that no version lists any more was removed by a durable
// edit: its file goes too.
func (db *DB) freeTables(v *version) {
	for _, tables := range v.tables {
		for _, t := range tables {
			if t.refs.Add(-1) != 0 {
				continue
			}
			db.clearQuarantine(t)
			err := t.close()
			if datadir.InTier(t.meta) {
				db.tiering.removeStubs(t.meta.Num)
			}
			if t.inBackup() || t.remote != nil && db.tiering.keepsTail(t) {
				continue
			}
			if removeErr := db.remover.Remove(t.name); err == nil {
				err = removeErr
			}
			if err != nil {
				db.log.Warn("cannot remove an obsolete SSTable", "file", t.name, "error", err)
			}
		}
	}
}
