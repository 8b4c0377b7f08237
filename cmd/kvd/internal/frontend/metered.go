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

	reads int             // the number of calls of Get and Peek
	bytes int             // Txn.Bytes after the last read
	seen  map[string]bool // the keys that were read without making the transaction grow
}

// Get implements Txn.
func (t *Metered) Get(key []byte) localtxn.Held {
	if t.Meter.Err() != nil {
		return localtxn.Held{}
	}
	h := t.Txn.Get(key)
	if !t.Reserve(t.cost(key, h.Value, t.hasGrown())) {
		return localtxn.Held{}
	}
	return h
}

// Peek implements Txn.
func (t *Metered) Peek(keys ...[]byte) []localtxn.Held {
	states := t.Txn.Peek(keys...)
	size := 0
	hasGrown := t.hasGrown()
	for i := range states {
		size += t.cost(keys[i], states[i].Value, hasGrown)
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

// hasGrown reports whether the transaction has grown since the previous read. If it has not, the
// read may have returned a value that the transaction already holds; see cost. For the first few
// reads, hasGrown returns true without checking.
func (t *Metered) hasGrown() bool {
	const few = 8
	t.reads++
	if t.reads <= few {
		return true
	}
	previous := t.bytes
	t.bytes = t.Txn.Bytes()
	return t.bytes != previous
}

// cost returns the memory for a value that has been read. Some transactions keep one copy of each
// key. A key that is read again without making the transaction grow therefore needs no more memory,
// even if it is also written again.
func (t *Metered) cost(key, value []byte, hasGrown bool) int {
	if !hasGrown && len(value) > 0 {
		if t.seen[string(key)] {
			return 0
		}
		if t.seen == nil {
			t.seen = map[string]bool{}
		}
		t.seen[string(key)] = true
	}
	if t.Writes {
		return (1 + memory.WriteCopies) * len(value)
	}
	return len(value)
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
