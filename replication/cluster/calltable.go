package cluster

import (
	"sync"
	"sync/atomic"
)

// callTable holds the client requests in flight. The token of a request names its slot:
//
//	use count u32 | slot u28 | stripe u4
//
// The use count ensures that a token never matches a later request in the same slot.
type callTable struct {
	next    atomic.Uint32 // selects the stripes in round robin
	stripes [callStripes]callStripe
}

const callStripes = 16

// callStripe is a part of a callTable with its own lock. The requests of a batch share a stripe.
type callStripe struct {
	mu       sync.Mutex
	slots    []callSlot
	free     []uint32
	isClosed bool
	_        [64]byte // keeps the locks in separate cache lines
}

type callSlot struct {
	token uint64
	pendingCall
}

// add stores calls, and appends their tokens to dst. It returns false if the table is closed.
func (t *callTable) add(dst []uint64, calls []pendingCall) ([]uint64, bool) {
	number := t.next.Add(1) % callStripes
	s := &t.stripes[number]
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.isClosed {
		return dst, false
	}

	for i := range calls {
		if len(s.free) == 0 {
			at := uint32(len(s.slots))
			s.slots = append(s.slots, callSlot{token: uint64(at*callStripes + number)})
			s.free = append(s.free, at)
		}
		slot := &s.slots[s.free[len(s.free)-1]]
		s.free = s.free[:len(s.free)-1]
		slot.token += 1 << 32
		slot.pendingCall = calls[i]
		dst = append(dst, slot.token)
	}

	return dst, true
}

// take removes the call of a token. It returns false if the call has been removed already.
func (t *callTable) take(token uint64) (call pendingCall, ok bool) {
	s := &t.stripes[token%callStripes]
	at := uint32(token) / callStripes
	s.mu.Lock()
	if slot := &s.slots[at]; slot.token == token && slot.respond != nil {
		call = slot.pendingCall
		slot.pendingCall = pendingCall{}
		ok = true
		s.free = append(s.free, at)
	}
	s.mu.Unlock()
	return call, ok
}

// close removes and returns all calls, and makes add fail from now on.
func (t *callTable) close() (calls []pendingCall) {
	for i := range t.stripes {
		s := &t.stripes[i]
		s.mu.Lock()
		s.isClosed = true
		for at := range s.slots {
			if slot := &s.slots[at]; slot.respond != nil {
				calls = append(calls, slot.pendingCall)
				slot.pendingCall = pendingCall{}
			}
		}
		s.mu.Unlock()
	}
	return calls
}
