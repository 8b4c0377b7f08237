package env

import "kvd/replication/ring"

// This file serves the simulator tests of package replication.

// CountTimers returns the number of timers, including those of operations that have ended.
func CountTimers(e *Env) int { return e.timers.count() }

func (t *timers) count() int {
	n := len(t.near)
	for _, p := range t.far {
		n += len(p.all)
	}
	return n
}

// ForwardedFrom returns the origin of a request if op has forwarded it with Env.ForwardTo.
func ForwardedFrom(op Operation) (from Origin, ok bool) {
	if f, ok := op.(*forwardOp); ok {
		return f.from, true
	}
	return Origin{}, false
}

// PeerClocks returns the wall clock of each peer at the start of this node, in milliseconds.
func PeerClocks(e *Env) map[ring.NodeID]int64 { return e.Clocks.of }
