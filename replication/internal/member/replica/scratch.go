package replica

import (
	"sync"
	"sync/atomic"

	"kvd/replication/internal/invariants"
	"kvd/replication/version"
)

// Scratch is recycled memory for what one Work reads, decodes and encodes. With it, a read or a
// write of a small object allocates nothing. What does not fit is allocated on the heap, and so is
// everything if the Scratch is nil.
//
// A Scratch has a reference count. Its Work holds one reference, and a request that still needs the
// Result takes another with RetainScratch. The Result is valid until both have been released, and
// the Scratch is then recycled. A program that runs the event loop itself, through
// replication.Core, never releases a Work, and may therefore keep its Result.
//
// The functions in this file are not methods of Work, because Work is part of the public API.
type Scratch struct {
	objects version.Arena
	refs    atomic.Int32
	used    int
	bytes   [scratchBytes]byte
}

// scratchBytes is enough for a short key with its old and its new object, for values of up to 1
// KiB. It keeps a Scratch out of the Go allocator's size class of 4 KiB, whose objects compete for
// the same sets of the CPU cache.
const scratchBytes = 2400

var scratches = sync.Pool{New: func() any { return new(Scratch) }}

// UseScratch gives w a Scratch, unless it has one.
func UseScratch(w *Work) {
	if w.scratch == nil {
		w.scratch = scratches.Get().(*Scratch)
		w.scratch.refs.Store(1)
	}
}

// RetainScratch returns the Scratch of w, or nil. The objects in the Result of w stay valid until
// the caller releases it, even if w is reused.
func RetainScratch(w *Work) *Scratch {
	if w.scratch != nil {
		refs := w.scratch.refs.Add(1)
		if invariants.Enabled {
			invariants.Assert(refs > 1, "a recycled Scratch is not retained")
		}
	}
	return w.scratch
}

// ReleaseScratch releases the reference of w to its Scratch.
func ReleaseScratch(w *Work) {
	w.scratch.Release()
	w.scratch = nil
}

// Release drops one reference to s, which may be nil. Without the call, s is left to the garbage
// collector. The last release zeroes the memory, so that a later use of it fails in tests.
func (s *Scratch) Release() {
	if s == nil || s.refs.Add(-1) > 0 {
		return
	}
	if invariants.Enabled {
		invariants.Assert(s.refs.Load() == 0, "each reference to a Scratch is released once")
	}
	s.objects.Reset()
	clear(s.bytes[:s.used])
	s.used = 0
	scratches.Put(s)
}

// SetKey sets w.Key to a copy of key in the Scratch of w.
func SetKey(w *Work, key []byte) {
	UseScratch(w)
	w.Key = w.scratch.copy(key)
}

// SetMerge sets w.Key and w.Object to copies of a key and an encoded object in the Scratch of w. It
// fails if the encoding is invalid.
func SetMerge(w *Work, key, object []byte) (err error) {
	SetKey(w, key)
	w.encoded = w.scratch.copy(object)
	w.Object, err = w.scratch.arena().DecodeObject(w.encoded)
	return err
}

func (s *Scratch) arena() *version.Arena {
	if s == nil {
		return nil
	}
	return &s.objects
}

// alloc returns an empty slice with capacity n.
func (s *Scratch) alloc(n int) []byte {
	if s == nil || n > len(s.bytes)-s.used {
		return make([]byte, 0, n)
	}
	at := s.used
	s.used += n
	return s.bytes[at:at:s.used]
}

func (s *Scratch) copy(b []byte) []byte {
	if len(b) > scratchBytes {
		return append([]byte(nil), b...) // unlike make, this does not zero the memory first
	}
	return append(s.alloc(len(b)), b...)
}

// tryGet is Store.TryGet with a result in s, if it fits.
func (s *Scratch) tryGet(store Store, key []byte) (value []byte, done bool, err error) {
	if s == nil {
		return store.TryGet(nil, key)
	}
	value, done, err = store.TryGet(s.bytes[s.used:s.used], key)
	// TryGet appends to the free part of s. A value that did not fit is on the heap.
	if len(value) <= len(s.bytes)-s.used {
		s.used += len(value)
	}
	return value[:len(value):len(value)], done, err
}
