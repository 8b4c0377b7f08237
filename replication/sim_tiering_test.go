package replication

import (
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// simTier is the object store of a simDisk. Two thirds of the objects are tiered as soon as they
// are written, unless the store is unavailable.
type simTier struct {
	unavailable bool
	local       map[string]bool // keys written during the outage, which stay local
	behind      int             // remaining calls for which IsBehindMarks returns true
	counters    map[string]int64
}

func (t *simTier) has(key []byte) bool {
	return t != nil && key[0] == replica.DataPrefix && !t.local[string(key)] && ring.KeyHash(key)%3 > 0
}

func (t *simTier) isUnavailable(key []byte) bool { return t.has(key) && t.unavailable }

func (t *simTier) written(key []byte) {
	if t != nil && t.unavailable {
		t.local[string(key)] = true
	}
}

func (t *simTier) restore() {
	if t != nil {
		t.unavailable = false
		clear(t.local)
	}
}

func (d *simDisk) GetStub(dst, key []byte) (value []byte, isStub bool, err error) {
	if value, err = d.get(nil, key); err != nil || !d.cold.has(key) {
		return append(dst, value...), false, err
	}
	d.cold.counters["stubs read"]++
	return replica.ObjectStub(dst, key, value), true, nil
}

func (it *simIter) IsCold() bool { return it.cold.has(it.Key()) }

// MarkCold occasionally makes the disk report that its uploads lag behind.
func (d *simDisk) MarkCold(lower, _ []byte, _ int) {
	d.cold.counters["cold runs marked"]++
	if ring.KeyHash(lower)%4 == 0 {
		d.cold.behind = 3
	}
}

func (d *simDisk) IsBehindMarks() bool {
	if d.cold.behind == 0 {
		return false
	}
	d.cold.behind--
	d.cold.counters["pulls held for the object store"]++
	return true
}

// failObjectStores makes the object store of n, or those of all nodes, unavailable for length.
func (s *simulation) failObjectStores(n *simNode, length time.Duration) {
	lose := []*simNode{n}
	if s.rng.IntN(2) == 0 {
		lose = s.nodes
	}
	for _, n := range lose {
		if tier := n.disk.cold; tier != nil {
			s.counters["object stores away"]++
			tier.unavailable = true
			s.net.After(length, tier.restore)
		}
	}
}
