package redis

import (
	"bytes"
	"container/list"
	"sync"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/ring"
)

// cursor is the number that represents a scanPosition to a client of SCAN. It is computed from the
// last key visited, so any node can find the position again, even after a restart; see
// scanner.locate. Its bits are, from the highest:
//
//	standalone node   0 1 | hash of the key, 51 bits
//	cluster           1   | hash of the key and, in the low bits, its partition: 52 bits
//
// It is below 2^53 because some clients keep it in a floating-point number.
type cursor uint64

const (
	standaloneCursors cursor = 1 << 51
	clusterCursors    cursor = 1 << 52

	errUnknownCursor replyError = "ERR unknown cursor: restart the scan with cursor 0"
)

func cursorOf(p *scanPosition, isCluster bool) cursor {
	hash := cursor(xxhash.Sum64(p.after))
	if !isCluster {
		return standaloneCursors | hash%standaloneCursors
	}
	// Multiplying by the number of partitions clears the low bits, which hold p.part.
	return clusterCursors | hash*ring.Partitions%clusterCursors | cursor(p.part)
}

// isValid reports whether a store of this kind can have issued the cursor.
func (c cursor) isValid(isCluster bool) bool {
	if isCluster {
		return c/clusterCursors == 1
	}
	return c/standaloneCursors == 1
}

func (c cursor) partition() ring.Partition {
	if c < clusterCursors {
		return 0
	}
	return ring.Partition(c % ring.Partitions)
}

// cursorCache maps recent cursors to their positions, which saves the search in scanner.locate.
// Cursors that every client has moved past are evicted first, so a fast scan does not displace the
// cursor of a slow one.
type cursorCache struct {
	mu      sync.Mutex
	entries map[cursor]*list.Element
	// Both lists hold *cachedCursor, least recently touched first. A cursor is in open while a scan
	// is expected to continue from it, and in used afterwards.
	open, used list.List
	bytes      int64
	maxBytes   int64
}

type cachedCursor struct {
	cursor   cursor
	position *scanPosition
	holders  int // scans that have not continued from it yet; it is in open while there are any
}

const maxCursors = 16 << 10

// size returns the memory of a cached position.
func (p *scanPosition) size() int64 {
	const overhead = 160
	return int64(len(p.after)) + overhead
}

// issue returns the cursor for a position.
func (c *cursorCache) issue(p *scanPosition, isCluster bool) cursor {
	c.mu.Lock()
	defer c.mu.Unlock()

	id := cursorOf(p, isCluster)
	for c.entries[id] != nil && !bytes.Equal(c.entry(id).position.after, p.after) {
		// Two keys have one hash. Take another number of the same kind and partition: keep the two
		// marker bits, and add 1 to the bits above those of the partition.
		id = id&^(standaloneCursors-1) | (id+ring.Partitions)%standaloneCursors
	}
	if c.entries[id] != nil {
		c.hold(id, +1)
		return id
	}

	c.bytes += p.size()
	for len(c.entries) >= maxCursors || (len(c.entries) > 0 && c.bytes > c.maxBytes) {
		c.evict()
	}
	if c.entries == nil {
		c.entries = map[cursor]*list.Element{}
	}
	c.entries[id] = c.open.PushBack(&cachedCursor{id, p, 1})
	return id
}

// use returns the position of a cursor that a client continues from, or nil if it is not cached.
func (c *cursorCache) use(id cursor) *scanPosition {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.entries[id] == nil {
		return nil
	}
	c.hold(id, -1)
	return c.entry(id).position
}

func (c *cursorCache) entry(id cursor) *cachedCursor { return c.entries[id].Value.(*cachedCursor) }

func (c *cursorCache) listOf(e *cachedCursor) *list.List {
	if e.holders > 0 {
		return &c.open
	}
	return &c.used
}

// hold changes the number of holders of a cached cursor.
func (c *cursorCache) hold(id cursor, change int) {
	e := c.entry(id)
	c.listOf(e).Remove(c.entries[id])
	e.holders = max(e.holders+change, 0)
	c.entries[id] = c.listOf(e).PushBack(e)
}

func (c *cursorCache) evict() {
	from := &c.used
	if from.Len() == 0 {
		from = &c.open
	}
	e := from.Remove(from.Front()).(*cachedCursor)
	delete(c.entries, e.cursor)
	c.bytes -= e.position.size()
}
