package version

import (
	"cmp"
	"slices"
)

// A blind write is one without a causal context. Its client wants one value, and would not resolve
// siblings. Of concurrent blind writes, a merge therefore keeps only the one with the highest rank.
// It never drops another write in that way. Package overwrite makes sure that a blind write
// outranks those that were acknowledged before it began.
//
// The losers must stay dropped after the winner has been replaced, or the result would depend on
// the order of merges. An object therefore remembers the highest rank that it has seen. That takes
// no space while the winner is among its siblings.

// Rank orders blind writes. The zero Rank is below all of them.
type Rank struct {
	Stamp Stamp
	Actor Actor
}

func (r Rank) isBelow(o Rank) bool {
	return cmp.Or(cmp.Compare(r.Stamp, o.Stamp), cmp.Compare(r.Actor, o.Actor)) < 0
}

func (r Rank) max(o Rank) Rank {
	if r.isBelow(o) {
		return o
	}
	return r
}

// rank returns the rank of s, which is zero unless s is blind.
func (s *Sibling) rank() Rank {
	if !s.IsBlind {
		return Rank{}
	}
	return Rank{s.Stamp, s.Dot.Actor}
}

// LastBlind returns the highest rank among the blind writes that the object has seen.
func (o *Object) LastBlind() Rank {
	last := o.ReplacedBlind
	for i := range o.Siblings {
		last = last.max(o.Siblings[i].rank())
	}
	return last
}

// Outranks reports whether a merge with the object drops s in favor of another blind write.
func (o *Object) Outranks(s Sibling) bool { return s.IsBlind && s.rank().isBelow(o.LastBlind()) }

// settle drops the siblings that lose to concurrent ones, after a merge or an update. last is the
// highest rank of its inputs. It modifies the list of siblings, which must not be shared yet.
func (o *Object) settle(last Rank, p Policy) {
	isOutranked := func(s Sibling) bool { return s.IsBlind && s.rank().isBelow(last) }
	o.Siblings = slices.DeleteFunc(o.Siblings, isOutranked)
	o.applyMarkers() // drops earlier attempts of a repeated write; see marker.go
	o.applyPolicy(p)
	if o.LastBlind() != last {
		o.ReplacedBlind = last
	}
}
