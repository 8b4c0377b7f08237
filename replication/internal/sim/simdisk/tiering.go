package simdisk

import (
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// Tier is the object store of a Disk. Two thirds of the objects are tiered as soon as they are
// written, unless the store is unavailable. No data moves: the hash of a key decides whether it
// counts as tiered, or cold. A nil Tier has no cold keys.
type Tier struct {
	Unavailable bool
	Local       map[string]bool // keys written during the outage, which stay local
	behind      int             // remaining calls for which IsBehindMarks returns true
	Counters    map[string]int64
}

// Has reports whether the value of key is in the object store.
func (t *Tier) Has(key []byte) bool {
	return t != nil && key[0] == replica.DataPrefix && !t.Local[string(key)] &&
		ring.KeyHash(key)%3 > 0
}

func (t *Tier) isUnavailable(key []byte) bool { return t.Has(key) && t.Unavailable }

// Written records a write, whose value stays local if the object store is unavailable.
func (t *Tier) Written(key []byte) {
	if t != nil && t.Unavailable {
		t.Local[string(key)] = true
	}
}

// Restore ends an outage of the object store.
func (t *Tier) Restore() {
	if t != nil {
		t.Unavailable = false
		clear(t.Local)
	}
}

// GetStub is Get, except that it returns the stub of a value that is in the object store. A stub is
// an object without the bytes of its values. It is stored locally, so it is readable during an
// outage.
func (d *Disk) GetStub(dst, key []byte) (value []byte, isStub bool, err error) {
	if value, err = d.get(nil, key); err != nil || !d.Cold.Has(key) {
		return append(dst, value...), false, err
	}
	d.Cold.Counters["stubs read"]++
	return replica.ObjectStub(dst, key, value), true, nil
}

func (it *iterator) IsCold() bool { return it.cold.Has(it.Key()) }

// MarkCold is called for a key range that belongs in the object store. For a quarter of the ranges,
// it makes the next three calls of IsBehindMarks report that the uploads lag behind.
func (d *Disk) MarkCold(lower, _ []byte, _ int) {
	d.Cold.Counters["cold runs marked"]++
	if ring.KeyHash(lower)%4 == 0 {
		d.Cold.behind = 3
	}
}

// IsBehindMarks reports whether uploads lag behind the calls of MarkCold.
func (d *Disk) IsBehindMarks() bool {
	if d.Cold.behind == 0 {
		return false
	}
	d.Cold.behind--
	d.Cold.Counters["pulls held for the object store"]++
	return true
}
