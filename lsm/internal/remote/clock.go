package remote

// clock assigns a fixed number of slots to chunks and evicts by the CLOCK algorithm. It is guarded
// by Cache.mu.
type clock struct {
	slots []*chunk // nil for a free slot
	hand  int      // next slot that eviction examines
}

// place gives ch the first slot that is free or whose chunk has not been read since the hand last
// passed it, and returns the chunk that it evicts, if any. It returns a slot of -1 if all chunks
// are pinned.
func (c *clock) place(ch *chunk) (slot int, evicted *chunk) {
	for range 2 * len(c.slots) {
		at := c.hand
		c.hand = (c.hand + 1) % len(c.slots)
		switch old := c.slots[at]; {
		case old != nil && old.pins > 0:
			// The slot is being read or written, so it cannot be reused.
		case old != nil && old.used:
			old.used = false
		default:
			c.slots[at] = ch
			return at, old
		}
	}
	return -1, nil
}
