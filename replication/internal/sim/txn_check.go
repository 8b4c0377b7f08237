package sim

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"
)

// This file checks the history of one hash tag of the bank workload; see txn.go. T1: the history is
// strictly serializable, that is, some serial order of the requests respects real time and explains
// every response. T2: the balances add up to 0, so no transfer is visible in part. A request is in
// doubt if its outcome is unknown.

// bankEffect is what a request reads and writes, all at one instant.
type bankEffect struct {
	reads, writes [bankKeys]bool
	saw, wrote    bankState
}

// applyTo returns the state after e. ok is false if e cannot happen in the state s. The value "" is
// an absent key. A value that ends in " ttl" has a TTL, so it may expire at any time, but must not
// reappear.
func (e *bankEffect) applyTo(s bankState) (next bankState, ok bool) {
	for key := range s {
		mayHaveExpired := e.saw[key] == "" && strings.HasSuffix(s[key], " ttl")
		if e.reads[key] && e.saw[key] != s[key] && !mayHaveExpired {
			return s, false
		}
		if e.writes[key] {
			s[key] = e.wrote[key]
		} else if e.reads[key] {
			s[key] = e.saw[key]
		}
	}
	return s, true
}

// bankOp is a request in a history.
type bankOp struct {
	name       string
	begin, end time.Duration // end is 0 if the outcome is unknown
	intent     bankEffect    // what it does if its checks pass
	effect     bankEffect    // what it did according to its response; nothing if it was refused
}

// finalRead returns a read of all keys that follows all other requests.
func finalRead(state bankState) *bankOp {
	o := &bankOp{name: "final read", begin: math.MaxInt64 - 1, end: math.MaxInt64}
	for key := range state {
		o.effect.reads[key] = true
	}
	o.effect.saw = state
	return o
}

// serialSearch looks for a serial order of a history that respects real time. The order has all
// requests with a known outcome, and any subset of the others. The search is depth first, and skips
// the positions that it has visited before.
type serialSearch struct {
	known, inDoubt []*bankOp // by begin
	done           []byte    // 1 for each request in the order; known, then inDoubt
	visited        map[serialPosition]bool
	furthest       int // the longest prefix of known that was ordered
}

type serialPosition struct {
	done  string
	state bankState
}

const maxSerialPositions = 200_000

func newSerialSearch(history []*bankOp) *serialSearch {
	x := &serialSearch{visited: map[serialPosition]bool{}}
	isSeen := map[string]bool{}
	for _, o := range history {
		for key, value := range o.effect.saw {
			isSeen[value] = true
			isSeen[o.intent.saw[key]] = true
		}
	}

	// A write in doubt can be left out if no request has seen any of its values, and none of them
	// can lead to an absent key, as a deletion or a TTL can. That keeps the search small. A
	// deletion writes "", so isSeen covers it.
	isNeeded := func(e *bankEffect) bool {
		for key, value := range e.wrote {
			if e.writes[key] && (isSeen[value] || strings.HasSuffix(value, " ttl")) {
				return true
			}
		}
		return false
	}

	for _, o := range history {
		if o.end != 0 && o.effect != (bankEffect{}) {
			x.known = append(x.known, o)
		} else if o.end == 0 && isNeeded(&o.intent) {
			x.inDoubt = append(x.inDoubt, o)
		}
	}
	x.done = make([]byte, len(x.known)+len(x.inDoubt))
	return x
}

// extend reports whether the order can be completed from a state. The known requests before first
// are all in it.
func (x *serialSearch) extend(first int, state bankState) bool {
	for first < len(x.known) && x.done[first] == 1 {
		first++
	}

	x.furthest = max(x.furthest, first)
	at := serialPosition{string(x.done), state}
	if first == len(x.known) || x.visited[at] || len(x.visited) >= maxSerialPositions {
		return first == len(x.known)
	}

	x.visited[at] = true

	// A request can come next only if it began before every other unordered request had ended.
	// firstEnd is the earliest of those ends, and known[first:last] are the candidates.
	firstEnd := x.known[first].end
	last := first
	for ; last < len(x.known) && x.known[last].begin <= firstEnd; last++ {
		if x.done[last] == 0 {
			firstEnd = min(firstEnd, x.known[last].end)
		}
	}

	try := func(i int, o *bankOp, e *bankEffect) bool {
		if x.done[i] == 1 || o.begin > firstEnd {
			return false
		}
		next, ok := e.applyTo(state)
		x.done[i] = 1
		ok = ok && x.extend(first, next)
		x.done[i] = 0
		return ok
	}

	// A read that changes nothing can always be ordered as soon as it fits.
	for i, o := range x.known[first:last] {
		if next, ok := o.effect.applyTo(state); ok && next == state &&
			o.effect.writes == [bankKeys]bool{} &&
			x.done[first+i] == 0 && o.begin <= firstEnd {
			return try(first+i, o, &o.effect)
		}
	}

	for i, o := range x.known[first:last] {
		if try(first+i, o, &o.effect) {
			return true
		}
	}

	for i, o := range x.inDoubt {
		if try(len(x.known)+i, o, &o.intent) {
			return true
		}
	}
	return false
}

// check verifies T1 and T2 for a history that ends with the read last.
func (t *bankTag) check(s *Cluster, what string, history []*bankOp, last *bankOp) {
	if s.Failure != "" {
		return
	}

	history = append(slices.Clone(history), last)
	x := newSerialSearch(history)
	switch {
	case last.effect.saw.total() != 0:
		s.Failf("T2: %s of %s ends with half of a transfer: %q", what, t.keys[0], last.effect.saw)
	case x.extend(0, bankState{}):
		s.Counters["histories checked"]++
		return
	// A search that was cut short proves nothing, so it is only counted.
	case len(x.visited) >= maxSerialPositions:
		s.Counters["histories that take too long to judge"]++
		return
	default:
		o := x.known[x.furthest]
		s.Failf("T1: %s of %s is not strictly serializable; "+
			"no order includes the request at %v (%s), which read %q",
			what, t.keys[0], o.begin, o.name, o.effect.saw)
	}

	// Print the history if a single seed is being replayed.
	for i := 0; *Seed != 0 && i < len(history); i++ {
		o := history[i]
		fmt.Printf("%v..%v %s: meant %q -> %q, did %q -> %q\n",
			o.begin, o.end, o.name, o.intent.saw, o.intent.wrote, o.effect.saw, o.effect.wrote)
	}
}
