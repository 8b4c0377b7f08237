package quorum

import (
	"sync"
)

// Reads and writes are recycled, together with the memory of their local results. Only the handlers
// of messages and Work recycle an operation, as their last step, so that the methods of an
// operation can still use it after it has ended. One that ends in any other way is left to the
// garbage collector. Messages, Work and timers refer to an operation by its ID, never by a pointer.

// inlineReplicas is the number of replicas whose state an operation holds without allocating.
const inlineReplicas = 3

var (
	sparePuts = sync.Pool{New: func() any { return new(putOp) }}
	spareGets = sync.Pool{New: func() any { return new(getOp) }}
)

// newPut returns a write that is zero except for its mode.
func (qm *Mode) newPut() *putOp {
	p := sparePuts.Get().(*putOp)
	p.mode = qm
	return p
}

// recycleIfOver recycles p if it has finished.
func (p *putOp) recycleIfOver() {
	if p.isOver {
		p.scratch.Release()
		*p = putOp{}
		sparePuts.Put(p)
	}
}

// newGet returns a read that is zero except for its mode and a copy of waiters.
func (qm *Mode) newGet(waiters []waiter) *getOp {
	g := spareGets.Get().(*getOp)
	g.mode = qm
	g.waiters = append(g.waiterSpace[:0], waiters...)
	return g
}

// recycleIfOver recycles g if it has ended.
func (g *getOp) recycleIfOver() {
	if g.isOver {
		g.scratch.Release()
		*g = getOp{}
		spareGets.Put(g)
	}
}
