package replication

import (
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// simTier is the object store of a simDisk. Two objects of three move there as soon as they are
// written, unless it is away.
type simTier struct {
	away    bool
	here    map[string]bool // written since it is away
	behind  int             // times that it will say so
	figures map[string]int64
}

func (t *simTier) has(key []byte) bool {
	return t != nil && key[0] == replica.DataPrefix && !t.here[string(key)] && ring.KeyHash(key)%3 > 0
}

func (t *simTier) isAway(key []byte) bool { return t.has(key) && t.away }

func (t *simTier) written(key []byte) {
	if t != nil && t.away {
		t.here[string(key)] = true
	}
}

func (t *simTier) comeBack() {
	if t != nil {
		t.away = false
		clear(t.here)
	}
}

func (d *simDisk) GetStub(dst, key []byte) (value []byte, isStub bool, err error) {
	if value, err = d.get(nil, key); err != nil || !d.cold.has(key) {
		return append(dst, value...), false, err
	}
	d.cold.figures["stubs read"]++
	return replica.ObjectStub(dst, key, value), true, nil
}

func (it *simIter) IsCold() bool { return it.cold.has(it.Key()) }

// MarkCold has the disk be behind now and then.
func (d *simDisk) MarkCold(lower, _ []byte, _ int) {
	d.cold.figures["cold runs marked"]++
	if ring.KeyHash(lower)%4 == 0 {
		d.cold.behind = 3
	}
}

func (d *simDisk) IsBehindMarks() bool {
	if d.cold.behind == 0 {
		return false
	}
	d.cold.behind--
	d.cold.figures["pulls held for the object store"]++
	return true
}

// loseStores has the object store of a node, or those of all, be away for a while.
func (s *simulation) loseStores(n *simNode, length time.Duration) {
	lose := []*simNode{n}
	if s.rng.IntN(2) == 0 {
		lose = s.nodes
	}
	for _, n := range lose {
		if tier := n.disk.cold; tier != nil {
			s.figures["object stores away"]++
			tier.away = true
			s.net.After(length, tier.comeBack)
		}
	}
}
