package feed

import (
	"cmp"
	"errors"
	"fmt"

	"kvd/replication/ring"
	"kvd/replication/version"
)

// queue is a list of entries that a round settles in order: those of one journal, or of the scan.
// An entry is settled once a read of its key reflects the change; see the package comment. The
// queue is stuck while its next entry cannot be settled. Once that has lasted for
// Options.StuckTimeout, the round gives up on such entries, and marks their partitions as unread,
// so that they are scanned.
type queue struct {
	entries     []Entry
	since       stuckSince // as of the previous round
	hasTimedOut bool       // it has been stuck for too long

	// Set by Round.pass.
	isStuck    bool
	hasGivenUp bool
}

func (r *Round) newQueue(entries []Entry, since stuckSince) *queue {
	return &queue{entries: entries, since: since, hasTimedOut: r.hasTimedOut(since)}
}

// canAdvance reports whether another round would make progress at once. The arguments are the
// number of entries that this round has passed, and the number that it has received.
func (q *queue) canAdvance(passed, total int) bool {
	return !q.isStuck && (passed > 0 || total == 0)
}

// stuckAfter returns since when the queue is stuck, after n entries have been passed. A queue that
// has given up stays timed out, so that its next page does not wait again.
func (q *queue) stuckAfter(n int, now int64) stuckSince {
	switch {
	case q.hasGivenUp:
		return q.since
	case !q.isStuck:
		return 0
	case n > 0:
		return stuckSince(now)
	}
	return q.since.continued(now)
}

// reads are the reads of a round.
type reads struct {
	keys  []*keyState // in the order in which they are read
	byKey map[string]*keyState
	calls int // of Round.NextReads
}

// keyState is what the reads of a round have found for one key.
type keyState struct {
	key     []byte
	part    ring.Partition
	entries []*Entry

	isPending bool // a read that the key needs has no result
	isRead    bool
	isAtRest  bool          // a read has included all owners of a partition at rest
	clock     version.Clock // merged from all reads
	err       error
	isEvent   bool // the key is in the batch
}

// settles reports whether the reads of the key let the cursor pass e. Normally their clock must
// cover the change. If all owners have been read and none has the change, it has been lost or
// purged, and there is nothing to wait for.
func (k *keyState) settles(e *Entry) bool {
	return k.isRead && (k.isAtRest || e.isCoveredBy(k.clock))
}

// needsRead reports whether e is a change that the watcher must read. A marker names no key; see
// Entry. A later scan covers the partitions that are unread.
func (r *Round) needsRead(e *Entry) bool {
	if e.IsMarker() || r.cursor.unread.Has(ring.PartitionOf(e.Key)) {
		return false
	}
	return r.options.IsHidden == nil || !r.options.IsHidden(e.Key)
}

// planReads chooses the keys of the batch. It takes entries from the queues in turn, so that each
// queue advances.
func (r *Round) planReads() reads {
	plan := reads{byKey: make(map[string]*keyState)}
	for i, hasMore := 0, true; hasMore; i++ {
		hasMore = false
		for _, q := range r.queues {
			if i >= len(q.entries) {
				continue
			}
			hasMore = true
			if e := &q.entries[i]; r.needsRead(e) {
				plan.add(e, cmp.Or(r.options.MaxKeys, MaxKeys))
			}
		}
	}
	return plan
}

func (p *reads) add(e *Entry, maxKeys int) {
	k := p.byKey[string(e.Key)]
	if k == nil && len(p.keys) == maxKeys {
		return
	}
	if k == nil {
		k = &keyState{key: e.Key, part: ring.PartitionOf(e.Key)}
		p.byKey[string(e.Key)] = k
		p.keys = append(p.keys, k)
	}
	k.entries = append(k.entries, e)
}

// NextReads returns keys that the caller must read with a strict quorum at the given level, from
// replicas that sync before they respond. The caller passes each result to Succeeded or Failed. It
// may leave keys other than the first for the next round, by calling neither.
//
// The first call returns all keys, to be read at QUORUM. The second returns those that are still
// unsettled, to be read at ALL. Later calls return none.
func (r *Round) NextReads() (keys [][]byte, level ring.Level) {
	r.reads.calls++
	for _, k := range r.reads.keys {
		switch {
		case r.reads.calls == 1 && !r.isReadable(k.part):
			k.err = errNoQuorum(k.part)
		case r.reads.calls == 1,
			r.reads.calls == 2 && k.isRead && !k.settlesAll() && r.hasAllOwners(k.part):
			k.isPending = true
			keys = append(keys, k.key)
		}
	}
	if r.reads.calls == 1 {
		return keys, ring.Quorum
	}
	return keys, ring.All
}

func (k *keyState) settlesAll() bool {
	for _, e := range k.entries {
		if !k.settles(e) {
			return false
		}
	}
	return true
}

// Succeeded records a successful read, and the causal context that it has returned. isAtRest is
// from its response, and means that the read has included all owners of a partition at rest.
func (r *Round) Succeeded(key, context []byte, isAtRest bool) {
	k := r.reads.byKey[string(key)]
	// The error is ignored: the context of a linearizable key or of a standalone node has no clock,
	// and none is needed, because the entries of such keys have no dots.
	clock, _, _ := version.DecodeContext(context, r.response.Cluster, key)
	k.clock = k.clock.Merge(clock)
	k.isAtRest = isAtRest
	k.isRead = true
	k.isPending = false
}

// Failed records a read that has failed.
func (r *Round) Failed(key []byte, err error) {
	k := r.reads.byKey[string(key)]
	k.err = fmt.Errorf("cannot read %.100q: %w", key, err)
	k.isPending = false
}

// Postponed records a read that an overloaded node has refused. Unlike Failed, it leaves the key
// pending, however long the overload lasts, so its queue never counts as stuck. Giving up would
// lead to a scan of the partition, which would only add load.
func (r *Round) Postponed(key []byte, err error) {
	r.noteObstacle(fmt.Errorf("cannot read %.100q: %w", key, err))
}

var errOnMinority = errors.New("a change has yet to reach enough replicas")

// pass returns how many entries at the start of q the cursor may pass, and adds their keys to the
// batch.
func (r *Round) pass(q *queue) (n int) {
	for i := range q.entries {
		e := &q.entries[i]
		if !r.needsRead(e) {
			continue
		}

		k := r.reads.byKey[string(e.Key)]
		switch {
		case k != nil && k.settles(e):
			r.addEvent(k)
		case k == nil || k.isPending: // the read is left to the next round
			return i
		case q.hasTimedOut:
			q.hasGivenUp = true
			r.cursor.unread.Add(k.part)
			r.noteObstacle(cmp.Or(k.err, errOnMinority))
		default:
			q.isStuck = true
			r.noteObstacle(cmp.Or(k.err, errOnMinority))
			return i
		}
	}

	return len(q.entries)
}

func (r *Round) addEvent(k *keyState) {
	if !k.isEvent {
		k.isEvent = true
		r.batch.Keys = append(r.batch.Keys, k.key)
	}
}
