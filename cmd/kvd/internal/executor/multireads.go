package executor

import (
	"context"
	"maps"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

// This file speeds up the reads of a MULTI that cannot be atomic, and that therefore runs as a
// series of steps; see multi.go. A step is one command of the MULTI's plan, or adjacent ones that
// take effect together. The revision of a key is a number that changes with every write of it.
//
// Steps must appear to run in order. Reads that run concurrently could violate that: the first
// could see a recent write, while the second misses an earlier write to another key. If a key has
// the same revision before and after the reads, however, it does not matter when it was read. A
// MULTI therefore runs its reads concurrently, compares the revisions, and repeats the reads that
// may be out of order. The earlier revisions are in multi.seen, and initially come from the
// simulation that precedes the steps (check.go).

const (
	// minSharedReads is the fewest steps that run concurrently. The comparison reads each key once
	// more, which is worth its CPU time only if it saves several round trips.
	minSharedReads = 8
	// maxComparedBytes limits the values, because reading a revision also transfers the value.
	maxComparedBytes = 256 << 10
)

// revisions has the revision of each key at some earlier time.
type revisions map[string]uint64

// leadingReads returns the longest prefix of steps that may run concurrently. It ends before the
// first step that writes, runs a script, or reads a key whose revision is unknown.
func (m *multi) leadingReads(steps []step) []step {
	isUnknown := func(key []byte) bool {
		_, isKnown := m.seen[string(key)]
		return !isKnown
	}
	isOther := func(c frontend.Command) bool {
		return !c.Options.IsReadOnly || c.Options.IsScript || slices.ContainsFunc(c.Keys, isUnknown)
	}
	for i, s := range steps {
		if slices.ContainsFunc(m.plan[s.from:s.to], isOther) {
			return steps[:i]
		}
	}
	return steps
}

// shareReads concurrently runs steps that only read, and returns how many of the first ones are
// done. It gives up when their keys change so often that reading in order is faster. It discards
// the results of the remaining steps, which the caller must run again.
func (m *multi) shareReads(steps []step) (done int) {
	for len(steps)-done >= minSharedReads {
		rest := steps[done:]
		m.runConcurrently(rest)
		if m.failure.Load() != nil {
			break
		}

		ordered := countOrdered(m.findChanged(rest))
		done += ordered
		if ordered < minSharedReads {
			break
		}
	}

	for _, s := range steps[done:] {
		m.commands.Forget(s.from, s.to)
	}
	if failure := m.failure.Load(); failure != nil { // the reply must show it, and no later result
		s := steps[done]
		_ = m.commands.Run(s.from, s.to, func(frontend.Command) error { return *failure })
	}
	return done
}

// findChanged reports for each step whether its keys may have changed since m.seen, which it
// updates.
func (m *multi) findChanged(steps []step) []bool {
	var keys [][]byte
	for _, s := range steps {
		keys = append(keys, m.keysOf(s)...)
	}
	now := m.x.readRevisions(m.ctx, keys)

	hasChanged := func(key []byte) bool {
		revision, isKnown := now[string(key)]
		return !isKnown || revision != m.seen[string(key)]
	}
	changed := make([]bool, len(steps))
	for i, s := range steps {
		changed[i] = slices.ContainsFunc(m.keysOf(s), hasChanged)
	}

	maps.Copy(m.seen, now)
	return changed
}

// countOrdered returns how many of the first steps have results that they could have had in order.
// A step whose keys are unchanged would have had the same result at any time. One step with changed
// keys is therefore harmless, and the count ends at the second.
//
// For example, if changed is [false, true, false, true], the first three steps count: they all
// could have run, in order, at the moment at which the second one ran.
func countOrdered(changed []bool) int {
	first := slices.Index(changed, true)
	if second := slices.Index(changed[first+1:], true); first >= 0 && second >= 0 {
		return first + 1 + second
	}
	return len(changed)
}

// readRevisions returns the current revisions of keys. It omits the keys that it cannot read.
func (x *Executor) readRevisions(ctx context.Context, keys [][]byte) revisions {
	t := x.newEachKey(ctx, frontend.TxnOptions{IgnoresValues: true}).connect()
	defer t.close()
	t.readOptions = client.ReadOptions{Detail: true}
	t.fetch(keys, maxComparedBytes)
	return t.revisions()
}

// revisions returns the revisions of the keys that t has fetched from a linearizable bucket.
func (t *eachKey) revisions() revisions {
	all := make(revisions, len(t.keys))
	for name, k := range t.keys {
		if k.hasRevision && k.isLinearizable {
			all[name] = k.revision
		}
	}
	return all
}
