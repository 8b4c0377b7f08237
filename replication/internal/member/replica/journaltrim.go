package replica

import (
	"maps"
	"slices"
	"time"

	"kvd/lsm"
)

const (
	// journalDiskShare is the inverse of the share of the disk that a journal may take.
	journalDiskShare = 10
	// trimSlack is the inverse of the share by which a journal exceeds a limit before it is
	// trimmed, or falls below it afterwards. It keeps iterators and range tombstones rare.
	trimSlack = 8
)

const (
	// TrimInterval is the time between calls of Journal.Trim.
	TrimInterval = 15 * time.Second
	// FirstTrimAfter is the time before the first call. After a long outage, it lets watchers read
	// the last entries that precede it.
	FirstTrimAfter = time.Minute
)

// Retention returns how long a journal keeps its entries: as long as any feed needs them.
func Retention(feeds map[string]time.Duration) time.Duration {
	return slices.Max(append(slices.Collect(maps.Values(feeds)), 0))
}

// Trim deletes the entries that are older than retention, and the oldest ones of a journal that
// takes too much of the disk.
func (j *Journal) Trim(nowMillis int64, retention time.Duration) error {
	j.maintaining.Lock()
	defer j.maintaining.Unlock()

	j.mu.Lock()
	next := j.state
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

	next.floor = floor
	next.base = max(next.base, head)
	j.mu.Lock()
	j.state = next // first, so that a page cannot lack entries without reporting a gap
	j.mu.Unlock()

	var b lsm.Batch
	b.Put(JournalKey, next.encode())
	b.DeleteRange([]byte{JournalPrefix}, entryKey(nil, floor+1))
	if err := applyMetadata(j.store, &b); err != nil {
		j.oldest = 0
		return err
	}
	return nil
}

// findFloor returns the lowest position from low to high after which the journal begins with an
// entry since cutoff, and has at most limit bytes. It is a binary search, so its cost does not
// depend on the number of entries. If the clock has been set back, the result is merely inexact.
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
