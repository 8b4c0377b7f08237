package version

import (
	"cmp"
	"slices"
)

// Actor identifies the issuer of dots: one incarnation of a node. A node that loses its disk or its
// unsynced writes continues as a new actor, so it never reuses a dot that it has forgotten. Reusing
// a dot would make replicas discard the new write as already seen (see riak_kv#679). After a
// clean shutdown, a node continues its earlier actor for the keys that this actor has written.
type Actor uint64

// MakeActor returns the actor for a node number and an incarnation, which must be at least 1.
func MakeActor(node, incarnation uint32) Actor { return Actor(node)<<32 | Actor(incarnation) }

// Node returns the node number, as computed by ring.NodeID.Number.
func (a Actor) Node() uint32 { return uint32(a >> 32) }

// Incarnation returns the incarnation of the node.
func (a Actor) Incarnation() uint32 { return uint32(a) }

// Dot identifies a write within a partition. Seq is at least 1, and increases with each write that
// Actor coordinates in that partition.
type Dot struct {
	Actor Actor
	Seq   uint64
}

func compareDots(a, b Dot) int {
	return cmp.Or(cmp.Compare(a.Actor, b.Actor), cmp.Compare(a.Seq, b.Seq))
}

// Clock is a version vector. For each actor it holds the highest dot seen, which also covers all
// earlier dots of that actor. It is sorted by actor, has at most one entry per actor, and has no
// Seq of 0. Clocks are immutable, so they may share memory.
type Clock []Dot

// Order is the causal relation of one clock to another.
type Order uint8

const (
	Equal      Order = iota
	Before           // the other clock covers all dots of this one, and more
	After            // this clock covers all dots of the other, and more
	Concurrent       // each clock covers a dot that the other does not
)

// Covers reports whether the clock has seen d.
func (c Clock) Covers(d Dot) bool {
	i, found := slices.BinarySearchFunc(c, d.Actor, func(x Dot, a Actor) int {
		return cmp.Compare(x.Actor, a)
	})
	return found && c[i].Seq >= d.Seq
}

// Compare returns the causal relation of c to o.
func (c Clock) Compare(o Clock) Order {
	less := false
	more := false
	for len(c) > 0 && len(o) > 0 {
		switch {
		case c[0].Actor < o[0].Actor:
			more = true
			c = c[1:]
		case c[0].Actor > o[0].Actor:
			less = true
			o = o[1:]
		default:
			less = less || c[0].Seq < o[0].Seq
			more = more || c[0].Seq > o[0].Seq
			c = c[1:]
			o = o[1:]
		}
	}

	less = less || len(o) > 0
	more = more || len(c) > 0
	switch {
	case less && more:
		return Concurrent
	case less:
		return Before
	case more:
		return After
	}
	return Equal
}

// Merge returns the smallest clock that covers both c and o. The result may alias either of them.
func (c Clock) Merge(o Clock) Clock { return (*Arena)(nil).mergeClocks(c, o) }

func (a *Arena) mergeClocks(c, o Clock) Clock {
	switch c.Compare(o) {
	case Equal, After:
		return c
	case Before:
		return o
	}

	all := a.newClock(len(c) + len(o))
	for len(c) > 0 && len(o) > 0 {
		switch {
		case c[0].Actor < o[0].Actor:
			all = append(all, c[0])
			c = c[1:]
		case c[0].Actor > o[0].Actor:
			all = append(all, o[0])
			o = o[1:]
		default:
			all = append(all, Dot{c[0].Actor, max(c[0].Seq, o[0].Seq)})
			c = c[1:]
			o = o[1:]
		}
	}

	return append(append(all, c...), o...)
}

// With returns a clock that covers c and d.
func (c Clock) With(d Dot) Clock { return (*Arena)(nil).clockWith(c, d) }

func (a *Arena) clockWith(c Clock, d Dot) Clock {
	at := 0
	for at < len(c) && c[at].Actor < d.Actor {
		at++
	}
	rest := c[at:]
	if len(rest) > 0 && rest[0].Actor == d.Actor {
		if rest[0].Seq >= d.Seq {
			return c
		}
		rest = rest[1:]
	}
	return append(append(append(a.newClock(at+1+len(rest)), c[:at]...), d), rest...)
}
