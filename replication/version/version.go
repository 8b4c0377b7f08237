package version

import (
	"cmp"
	"slices"
)

// Replicas accept writes independently, so a node that sees two values of a key must decide whether
// one has replaced the other or whether they are concurrent. Wall clocks cannot tell. Instead, the
// node that coordinates a write names it with a [Dot], and each stored object carries a [Clock] of
// the dots that it has seen.
//
// For example, with the actors A and B, the clock {A:3, B:1} has seen the writes of A up to
// sequence number 3 and those of B up to 1. It covers the dot A:2, but not B:2. It is after {A:2,
// B:1}, and concurrent with {A:2, B:2}. Merging it with the latter gives {A:3, B:2}.
//
// object.go explains how a clock determines which values survive.

// Actor identifies the issuer of dots: one incarnation of a node. The high 32 bits are the node
// number, and the low 32 bits are the incarnation.
//
// A node that loses its disk or its unsynced writes forgets which dots it has issued. If it reused
// one, replicas would discard the new write as already seen. Each start of a node is therefore a
// new incarnation, and so a new actor.
//
// A new actor adds an entry to the clock of each key that it writes, so clocks could grow with
// every restart. To limit that, there is one exception. A clean shutdown forgets nothing, and the
// node records it on disk. If all shutdowns since an earlier incarnation were clean, and the clock
// of a key already has that incarnation's actor, a write reuses that actor with a higher sequence
// number. Any other write gets the current actor. The exact conditions are in
// replication/internal/member/replica/actor.go.
type Actor uint64

// MakeActor returns the actor for a node number and an incarnation. An actor that writes has an
// incarnation of at least 1.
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
//
// A clock belongs to one key, but dots are numbered per partition, so it also covers dots of writes
// to other keys. That is harmless, because it is only tested against the dots of its own key.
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
	isBehind := false // o covers a dot that c does not
	isAhead := false  // c covers a dot that o does not

	// Both clocks are sorted by actor, so they can be walked in step.
	for len(c) > 0 && len(o) > 0 {
		switch {
		case c[0].Actor < o[0].Actor: // only c has this actor
			isAhead = true
			c = c[1:]
		case c[0].Actor > o[0].Actor: // only o has this actor
			isBehind = true
			o = o[1:]
		default:
			isBehind = isBehind || c[0].Seq < o[0].Seq
			isAhead = isAhead || c[0].Seq > o[0].Seq
			c = c[1:]
			o = o[1:]
		}
	}

	// Any entries that remain are those of actors that the other clock lacks.
	isBehind = isBehind || len(o) > 0
	isAhead = isAhead || len(c) > 0

	switch {
	case isBehind && isAhead:
		return Concurrent
	case isBehind:
		return Before
	case isAhead:
		return After
	}
	return Equal
}

// Merge returns the smallest clock that covers both c and o. The result may alias either of them.
func (c Clock) Merge(o Clock) Clock { return (*Arena)(nil).mergeClocks(c, o) }

// mergeClocks implements [Clock.Merge]. It takes memory from the [Arena], a reusable allocator
// (arena.go), or from the heap if the receiver is nil.
func (a *Arena) mergeClocks(c, o Clock) Clock {
	switch c.Compare(o) {
	case Equal, After:
		return c
	case Before:
		return o
	}

	// The clocks are concurrent. Take the higher Seq of each actor.
	merged := a.newClock(len(c) + len(o))
	for len(c) > 0 && len(o) > 0 {
		switch {
		case c[0].Actor < o[0].Actor:
			merged = append(merged, c[0])
			c = c[1:]
		case c[0].Actor > o[0].Actor:
			merged = append(merged, o[0])
			o = o[1:]
		default:
			merged = append(merged, Dot{c[0].Actor, max(c[0].Seq, o[0].Seq)})
			c = c[1:]
			o = o[1:]
		}
	}

	// At most one of the clocks has entries left, so the result stays sorted.
	merged = append(merged, c...)
	return append(merged, o...)
}

// With returns a clock that covers c and d.
func (c Clock) With(d Dot) Clock { return (*Arena)(nil).clockWith(c, d) }

// clockWith implements [Clock.With]. It takes memory from the arena, or from the heap if a is nil.
func (a *Arena) clockWith(c Clock, d Dot) Clock {
	// Find the position of d's actor.
	at := 0
	for at < len(c) && c[at].Actor < d.Actor {
		at++
	}

	rest := c[at:]
	if len(rest) > 0 && rest[0].Actor == d.Actor {
		if rest[0].Seq >= d.Seq {
			return c // c already covers d
		}
		rest = rest[1:] // d replaces the actor's entry
	}

	next := a.newClock(at + 1 + len(rest))
	next = append(next, c[:at]...)
	next = append(next, d)
	return append(next, rest...)
}
