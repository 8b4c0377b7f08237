package executor

import (
	"bytes"
	"hash/maphash"
	"sync"
	"time"

	"kvd/replication/ring"
)

const (
	hotSlots = 2048
	// maxHotCount makes all tags that are really hot equal, so that all nodes prefer the same one.
	maxHotCount = 32
	// minHotCount is rare for a tag that shares its slot with others that are used as often.
	minHotCount = 8
	// maxCountedKeys keeps a bulk load from displacing the hot tags.
	maxCountedKeys = hotSlots / 8
	// contendedTime is how long commands join the queue of a tag after a conflict on it. When it
	// has passed, each connection may waste one attempt to find out that the tag is still
	// contended.
	contendedTime = 2 * time.Second
)

// hotTags remembers the hash tags that the spanning transactions of this node use most, and those
// on which they have met a conflict. It only guides the choice of a home, so it may be wrong.
//
// A tag has one slot. Its uses raise the count there, and those of other tags lower it until they
// take the slot over. A tag thus keeps its slot if it has most of the slot's uses.
type hotTags struct {
	mu    sync.Mutex
	slots []hotSlot // allocated at the first use
}

type hotSlot struct {
	hash           uint64
	count          int
	contendedUntil time.Time
}

// slotOf returns the slot for the tag of key, which another tag may occupy. h.mu must be held.
func (h *hotTags) slotOf(key []byte) (_ *hotSlot, hash uint64) {
	if h.slots == nil {
		h.slots = make([]hotSlot, hotSlots)
	}
	hash = maphash.Bytes(tagSeed, ring.Tag(key))
	return &h.slots[hash%hotSlots], hash
}

// noteConflict marks the tag of key as contended.
func (h *hotTags) noteConflict(key []byte) {
	h.mu.Lock()
	defer h.mu.Unlock()
	s, hash := h.slotOf(key)
	if s.hash != hash {
		*s = hotSlot{hash: hash, count: 1}
	}
	s.contendedUntil = time.Now().Add(contendedTime)
}

// useInStep counts a transaction of a pipeline, and returns those of its keys that are used often
// or are contended.
func (h *hotTags) useInStep(keys [][]byte) (hot [][]byte, isContended bool) {
	now := time.Now()
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, key := range keys {
		s, hash := h.slotOf(key)
		if isMarked := s.use(hash, len(keys), now); s.isHot(hash, now) {
			hot = append(hot, key)
			isContended = isContended || isMarked
		}
	}
	return hot, isContended
}

func (h *hotTags) isHot(key []byte) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	s, hash := h.slotOf(key)
	return s.isHot(hash, time.Now())
}

func (s *hotSlot) isHot(hash uint64, now time.Time) bool {
	return s.hash == hash && (s.count >= minHotCount || now.Before(s.contendedUntil))
}

// use counts a transaction on keys, and returns the best home among them: the most used of those
// that are contended, or else of all. It returns nil if no tag has been used repeatedly.
func (h *hotTags) use(keys [][]byte) (home []byte, isContended bool) {
	now := time.Now()
	h.mu.Lock()
	defer h.mu.Unlock()

	best := 0
	for _, key := range keys {
		s, hash := h.slotOf(key)
		isMarked := s.use(hash, len(keys), now)

		rank := s.count - 1
		if isMarked {
			rank += maxHotCount
		}
		if s.hash != hash || rank < max(best, 1) {
			continue
		}
		if rank > best || bytes.Compare(ring.Tag(key), ring.Tag(home)) < 0 {
			home, isContended, best = key, isMarked, rank
		}
	}
	return home, isContended
}

// use counts a tag in a transaction of so many keys, and reports whether the slot has a contended
// tag, which no other displaces.
func (s *hotSlot) use(hash uint64, keys int, now time.Time) (isMarked bool) {
	isMarked = now.Before(s.contendedUntil)
	switch {
	case keys > maxCountedKeys || (isMarked && s.hash != hash): // it does not count
	case s.hash == hash:
		s.count = min(s.count+1, maxHotCount)
	case s.count > 1:
		s.count--
	default:
		*s = hotSlot{hash: hash, count: 1}
	}
	return isMarked
}
