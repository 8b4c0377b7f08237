package frontend

import (
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/replication/localtxn"
)

// Metered is a Txn that reserves memory for the values that a command reads; see package memory. If
// a reservation fails, the current step (one command; see Txn.Step) fails with memory.ErrShort, and
// later reads return absent keys. For each key that a command writes, Metered also deletes the
// guard of the key's Redis database, if there is one. The guard is an internal key whose revision
// then changes, so that a concurrent listing of the keys has a conflict; see GuardOf.
type Metered struct {
	Txn
	Meter *memory.Meter
	// Writes means that the command may store a changed copy of what it reads.
	Writes bool

	reads   int            // the number of calls of Get and Peek
	bytes   int            // Txn.Bytes after the last read
	charged map[string]int // by key, the most that one read has needed; see cost

	cleanupKeys int // see ClaimCleanup
}

// Get implements Txn.
func (t *Metered) Get(key []byte) localtxn.Held {
	if t.Meter.Err() != nil {
		return localtxn.Held{}
	}
	h := t.Txn.Get(key)
	if !t.Reserve(t.cost(key, h.Value, t.growth())) {
		return localtxn.Held{}
	}
	return h
}

// Peek implements Txn.
func (t *Metered) Peek(keys ...[]byte) []localtxn.Held {
	states := t.Txn.Peek(keys...)
	size := 0
	growth := t.growth()
	for i := range states {
		size += t.cost(keys[i], states[i].Value, growth)
	}
	if !t.Reserve(size) {
		clear(states)
	}
	return states
}

// Put implements Txn.
func (t *Metered) Put(key, value []byte, expires int64) {
	t.touchGuard(key)
	t.Txn.Put(key, value, expires)
}

// PutFor implements Txn.
func (t *Metered) PutFor(key, value []byte, ttl int64) {
	t.touchGuard(key)
	t.Txn.PutFor(key, value, ttl)
}

// Delete implements Txn.
func (t *Metered) Delete(key []byte) {
	t.touchGuard(key)
	t.Txn.Delete(key)
}

func (t *Metered) touchGuard(key []byte) {
	if guard := GuardOf(key); guard != nil {
		t.Txn.Delete(guard)
	}
}

// growth returns by how much the transaction has grown since the previous read.
func (t *Metered) growth() int {
	t.reads++
	previous := t.bytes
	t.bytes = t.Txn.Bytes()
	return max(t.bytes-previous, 0)
}

// cost returns the memory for a value that has been read. A transaction may keep one copy of each
// key, and only the last of its writes. A key that is read again therefore needs only the memory by
// which its value or the transaction has grown, even if it is also written again.
func (t *Metered) cost(key, value []byte, growth int) int {
	copies := 1
	if t.Writes {
		copies += memory.WriteCopies
	}

	// A record of the key is not worth its allocation for a small value that is certainly new, or
	// that is among the first few.
	const few, small = 8, 16 << 10
	needed := copies * len(value)
	if len(value) < small && (t.reads <= few || growth >= len(value)) {
		return needed
	}

	before := t.charged[string(key)]
	if needed > before {
		if t.charged == nil {
			t.charged = map[string]int{}
		}
		t.charged[string(key)] = needed
	}
	return max(needed-before, copies*min(growth, len(value)))
}

// ReserveScratch is Reserve for memory that is freed when the command ends.
func (t *Metered) ReserveScratch(bytes int) bool {
	t.Meter.Scratch += bytes
	return t.Reserve(0)
}

// Reserve reserves bytes that the command is about to allocate. If it returns false, the step has
// failed.
func (t *Metered) Reserve(bytes int) bool {
	if !t.Meter.Use(bytes) {
		t.Fail(memory.ErrShort)
		return false
	}
	return true
}

// IsAtomic forwards the optional method that the function [IsAtomic] looks for.
func (t *Metered) IsAtomic() bool { return IsAtomic(t.Txn) }
