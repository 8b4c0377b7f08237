package replica

import (
	"maps"
	"slices"
	"time"

	"kvd/lsm"
)

// The journal is the log of changed keys from which change feeds are served, and a position is the
// sequence number of an entry. Trimming deletes the oldest entries. The position up to which they
// are deleted is the journal's floor. A watcher that is below the floor finds a gap, and must scan
// the keys again; see journal.go.

const (
	// A journal may take 1/journalDiskShare of the disk.
	journalDiskShare = 10
	// A journal is trimmed only once its oldest entry exceeds the retention by the fraction
	// 1/trimSlack. One that exceeds its size limit is trimmed to that fraction below the limit.
	// This keeps iterators and range tombstones rare.
	trimSlack = 8
)

const (
	// TrimInterval is the time between calls of Journal.Trim.
	TrimInterval = 15 * time.Second
	// FirstTrimAfter is the time before the first call. After a long outage, it lets watchers read
	// the last entries from before the outage, although they may exceed the retention.
	FirstTrimAfter = time.Minute
)

// Retention returns how long a journal keeps its entries: the longest retention of any change feed.
func Retention(feeds map[string]time.Duration) time.Duration {
	return slices.Max(append(slices.Collect(maps.Values(feeds)), 0))
}

// Trim deletes the entries that are older than retention, and the oldest ones of a journal that
// takes too much of the disk.
func (j *Journal) Trim(nowMillis int64, retention time.Duration) error {
	j.maintenanceMu.Lock()
	defer j.maintenanceMu.Unlock()

	j.mu.Lock()
	next := j.state // a copy, which becomes the new state below
	head := j.tail.head
	isServing := j.isServing
	j.mu.Unlock()

	if !isServing || !j.IsOn() {
		return nil
	}

	limit := j.sizeLimit()
	cutoff := nowMillis - retention.Milliseconds()
	isDue := j.oldest < cutoff-retention.Milliseconds()/trimSlack
	if !isDue && j.bytesAfter(next.floor) <= limit {
		return nil
	}

	floor, err := j.findFloor(next.floor, head, cutoff, limit-limit/trimSlack)
	if err != nil {
		return err
	}

	// Remember the age of the first remaining entry, so that later calls need not read the store.
	first, found, err := j.firstAfter(floor)
	if err != nil && !isJournalCorrupt(err) {
		return err
	}

	j.oldest = nowMillis
	if found {
		j.oldest = min(first.Millis, nowMillis)
	}
	if floor == next.floor {
		return nil
	}

	// The floor is raised in memory before the entries are deleted. A page that is read meanwhile
	// then reports a gap instead of silently lacking entries.
	next.floor = floor
	// All entries may be deleted, so the stored state must tell the next start of the node how far
	// the positions had advanced, which is up to head.
	next.base = max(next.base, head)
	j.mu.Lock()
	j.state = next
	j.mu.Unlock()

	var b lsm.Batch
	b.Put(JournalKey, next.encode())
	b.DeleteRange([]byte{JournalPrefix}, entryKey(nil, floor+1))
	if err := applyMetadata(j.store, &b); err != nil {
		j.oldest = 0 // unknown, so the next call reads the store
		return err
	}
	return nil
}

// findFloor returns the lowest position from low to high such that the entries after it begin no
// earlier than the time cutoff, and take at most limit bytes. Corrupt entries count as too old. It
// is a binary search, so its cost does not depend on the number of entries. If the clock has been
// set back, the result is merely inexact.
func (j *Journal) findFloor(low, high uint64, cutoff int64, limit uint64) (uint64, error) {
	for middle := low; low < high; middle = low + (high-low)/2 {
		e, found, err := j.firstAfter(middle)
		switch {
		case isJournalCorrupt(err):
			low = middle + 1
		case err != nil:
			return 0, err
		case found && (e.Millis < cutoff || j.bytesAfter(middle) > limit):
			low = min(e.Position, high)
		default:
			high = middle
		}
	}
	return low, nil
}

// sizeLimit returns the most bytes that the journal may take.
func (j *Journal) sizeLimit() uint64 {
	if capacity := diskOf(j.store).CapacityBytes; capacity > 0 {
		return uint64(capacity) / journalDiskShare
	}
	return ^uint64(0)
}

// bytesAfter estimates the local size of the entries after a position, or returns 0 if it cannot.
func (j *Journal) bytesAfter(position uint64) uint64 {
	s, isEngine := j.store.(EngineStore)
	if !isEngine {
		return 0
	}
	size, _ := s.DB.EstimateSize(entryKey(nil, position+1), []byte{JournalPrefix + 1})
	return size.Local
}
