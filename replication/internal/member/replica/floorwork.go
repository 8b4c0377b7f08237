package replica

import (
	"bytes"
	"errors"
	"math/bits"
	"time"

	"github.com/cespare/xxhash/v2"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// This file has the storage operations for floors, with which cache eviction and commands such as
// FLUSHDB remove many keys at once. A floor is a position in the order of a partition's Paxos
// proposals (cas.At), together with a key prefix. It covers the records with that prefix up to that
// position, which then count as deleted; see floor.go and package floor.
//
// Before the leader raises a floor, a survey lists the values that the floor would cover, so that
// the leader can propose those that must survive again, above the floor. Once a floor is chosen, a
// Sweep on each replica deletes the records below it.

// Recency knows which keys have been read recently, so that an eviction can spare them. Its methods
// must be safe for concurrent use, and must not block.
type Recency interface {
	// Touch is called at the partition leader for each key that a client reads.
	Touch(key []byte)
	// TouchHash is Touch for the RecencyHash of a key in a cache bucket.
	TouchHash(hash uint64)
	// IsRecent reports whether a key was read within the given time.
	IsRecent(key []byte, idle time.Duration) bool
	// Accepted is called for each proposal that the local acceptor stores.
	Accepted(part ring.Partition, at cas.At)
}

// SetRecency sets the Recency of a replica. Without one, eviction follows the order of the writes.
func SetRecency(r *Replica, recency Recency) { r.acceptor.recency.Store(&recency) }

// Touch calls [Recency.Touch].
func Touch(r *Replica, key []byte) {
	if recency := r.acceptor.recency.Load(); recency != nil {
		(*recency).Touch(key)
	}
}

// RecencyHash identifies a key for a Recency, also in messages.
func RecencyHash(key []byte) uint64 { return xxhash.Sum64(key) }

// TouchHash calls [Recency.TouchHash].
func TouchHash(r *Replica, hash uint64) {
	if recency := r.acceptor.recency.Load(); recency != nil {
		(*recency).TouchHash(hash)
	}
}

func (r *Replica) isRecent(key []byte, idle time.Duration) bool {
	recency := r.acceptor.recency.Load()
	return recency != nil && (*recency).IsRecent(key, idle)
}

func (a *acceptor) noteAccepted(part ring.Partition, at cas.At) {
	if recency := a.recency.Load(); recency != nil {
		(*recency).Accepted(part, at)
	}
}

// recordPageBytes limits the data that one iterator reads, because SSTables that compactions have
// replaced cannot be deleted while an iterator uses them.
const recordPageBytes = 1 << 20

// visitRecords visits a page of the Paxos records with a prefix, starting at the key from. It
// returns the start of the next page, or nil at the end and once visit has returned false.
func (st *objectStore) visitRecords(part ring.Partition, prefix string, from []byte,
	visit func(floor.Record) bool) (next []byte, err error) {
	lower := []byte(max(prefix, string(from)))
	it := st.scanOnce(dataSpan(part, lower, PrefixEnd([]byte(prefix))))
	var arena version.Arena
	for read, wantsMore := 0, true; wantsMore && it.Next(); {
		key := it.Key()[DataHeadBytes:]
		if read >= recordPageBytes {
			next = bytes.Clone(key)
			break
		}

		read += len(key) + len(it.Value())
		arena.Reset()
		o, _, err := decodeStoredIn(&arena, it.Value(), nil, part, key)
		if err != nil {
			return nil, errors.Join(err, it.Close())
		}

		if r, isRecord := cas.RecordOf(o); isRecord {
			wantsMore = visit(floor.Record{Key: key, At: uint64(r.At), IsDeleted: r.Deleted,
				Bytes: len(key) + len(r.Value), HasExpiry: r.Expires != 0})
		}
	}

	return next, it.Close()
}

// SurveyRecords returns the job that executes s.
func SurveyRecords(part ring.Partition, s *floor.Survey, done func(error)) *Work {
	return newJob(JobSurveyRecords, func(r *Replica, _ *Work) (err error) {
		s.IsShortOfSpace = r.objects.checkSpaceForRepair() != nil
		add := func(record floor.Record) bool { return s.Add(record, r.isRecent) }
		for from := s.From; ; {
			from, err = r.objects.visitRecords(part, s.Prefix, from, add)
			if from == nil || err != nil {
				return err
			}
		}
	}, done).on(part, nil)
}

// Sweep deletes the records below the floors of a partition, one page in each job.
type Sweep struct {
	replica *Replica
	part    ring.Partition
	state   *floorState // as of the beginning of the sweep
	left    uint64      // the floors still to sweep: bit i stands for state.Floors[i]
	from    []byte      // the start of the next page under the first of those floors
}

// BeginSweep returns the sweep of a partition, or nil if it needs none or has one already.
func BeginSweep(r *Replica, part ring.Partition) *Sweep {
	state := r.objects.floorsOf(part)
	if state.unswept == 0 || r.objects.parts[part].isSweeping.Swap(true) {
		return nil
	}
	return &Sweep{replica: r, part: part, state: state, left: state.unswept}
}

// End must be called when the sweep is complete or has failed.
func (s *Sweep) End() { s.replica.objects.parts[s.part].isSweeping.Store(false) }

// IsDone reports whether the last page has been deleted.
func (s *Sweep) IsDone() bool { return s.left == 0 }

// NextPage returns the job that deletes the next page.
func (s *Sweep) NextPage(done func(error)) *Work {
	run := func(_ *Replica, w *Work) error { return s.deletePage(w) }
	return newJob(JobSweepRecords, run, done).on(s.part, nil)
}

func (s *Sweep) deletePage(w *Work) (err error) {
	objects := &s.replica.objects
	index := bits.TrailingZeros64(s.left)
	var keys Arena
	list := func(r floor.Record) bool {
		if s.state.Covers(r.Key, r.At) {
			w.Entries = append(w.Entries, Entry{Key: keys.Copy(r.Key)})
		}
		return true
	}

	s.from, err = objects.visitRecords(s.part, s.state.Floors[index].Prefix, s.from, list)
	deleteChunk := func(chunk []Entry, b *lsm.Batch) error { return s.deleteCovered(w, chunk, b) }
	err = errors.Join(err, objects.inLockedChunks(w, deleteChunk))
	if err != nil || s.from != nil {
		return err
	}

	// That was the last page of this floor. After the last floor, mark all of them as swept.
	s.left &^= 1 << index
	if s.left != 0 {
		return nil
	}
	return objects.replaceFloors(s.part, s.state, &floorState{Set: s.state.Set})
}

// deleteCovered deletes the listed keys that are still below a floor. A key that has been written
// since it was listed is kept. It also deletes the hints of the deleted keys, which would otherwise
// fill the disk while a member is down.
func (s *Sweep) deleteCovered(w *Work, entries []Entry, b *lsm.Batch) error {
	r := s.replica
	floors := r.objects.floorsOf(s.part)
	targets := r.recordHints.counts.Targets()
	changes := make([]change, 0, len(entries))
	var hinted []uint32
	for _, e := range entries {
		old, _, err := r.objects.read(s.part, e.Key)
		if err != nil {
			return err
		}
		if rec, _ := cas.RecordOf(old); !floors.Covers(e.Key, uint64(rec.At)) {
			continue
		}

		b.Delete(DataKey(s.part, e.Key))
		r.objects.updateIndexes(b, s.part, e.Key, &old, &version.Object{})
		changes = append(changes, change{key: e.Key, old: old})
		for _, target := range targets {
			hint := RecordHints.Key(target, s.part, e.Key)
			exists, err := HasKey(r.objects.store, hint)
			if err != nil {
				return err
			}
			if exists {
				b.Delete(hint)
				hinted = append(hinted, target)
			}
		}
	}

	if len(changes) == 0 {
		return nil
	}

	err := r.acceptor.apply(w, b, changes, r.acceptor.parts[s.part].promise)
	if IsVisible(err) {
		r.recordHints.counts.Add(hinted, -1)
	}
	return err
}
