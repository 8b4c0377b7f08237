package linear

import (
	"bytes"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file serves removals: the eviction of keys from a cache bucket, and a flush, which deletes
// all keys with a prefix. Neither writes a tombstone for each key. The leader instead raises a
// floor, a position at or below which the records of those keys count as deleted; see package
// floor. Before an eviction, it makes a survey of its own replica to find the keys that must
// survive. Afterwards, each replica runs a sweep, which deletes the covered records from its disk.

// remove queues an eviction or a flush at this node's partition leader.
func (r *casOp) remove(e *env.Env) {
	removal, err := newRemoval(e, &r.op)
	if err != nil {
		r.respond(e, wire.AppendOpWriteError(nil, err))
		return
	}
	r.local = cas.Request{Removal: removal, Of: r}
	r.submit(e, r.mode.leaderOpOf(r.part), &r.local)
}

// newRemoval decodes a removal, and checks that its bucket permits it.
func newRemoval(e *env.Env, op *wire.Op) (*floor.Removal, error) {
	r, ok := floor.DecodeRemoval(op.Value)
	bucket := ring.BucketOf([]byte(r.Prefix))
	if !ok || len(bucket) == 0 || !bytes.Equal(bucket, ring.BucketOf(op.Key)) {
		return nil, floor.ErrUnsupported
	}

	_, isCache := e.Topology.Settings.Caches()[string(bucket)]
	_, hasFeed := e.Topology.Settings.Feeds()[string(bucket)]
	if !r.IsFlush && !isCache {
		return nil, floor.ErrUnsupported
	}
	// A watcher of a change feed that is up to date must have seen every acknowledged flush. It
	// would learn of a floor only later, as the replicas sweep, so such a bucket cannot be flushed
	// this way.
	if r.IsFlush && hasFeed {
		return nil, floor.ErrUnsupported
	}

	// Floors are stored in the commit record. If that record is tiered to an object store, the
	// local disk keeps only a stub, from which the floors cannot be read. A new leader needs them,
	// and must not depend on the object store. A node with tiered data therefore uses tombstones
	// instead.
	r.NeedsTombstones = e.Replica.HasRemoteTables()
	return r, nil
}

// noteReads protects the keys that a request reads from the next eviction. Synced reads do not
// count, because they come from background work, such as the watcher of a change feed.
func noteReads(e *env.Env, op *wire.Op) {
	switch {
	case op.Txn != nil:
		for _, key := range op.Txn.Reads {
			replica.Touch(e.Replica, key)
		}
	case op.Kind == wire.KindRead && !op.Synced:
		replica.Touch(e.Replica, op.Key)
	}
}

// survey implements cas.Leader.Survey.
func (l *leaderOp) survey(s *floor.Survey) {
	lm, part := l.mode, l.part
	lm.env.Do(replica.SurveyRecords(part, s, func(err error) {
		s.Err = err
		current := lm.leaderOpOf(part)
		current.leader.Surveyed(s, lm.env.Clocks.ExpiryTime())
		current.advance(lm.env)
	}))
}

// sweep starts to delete the records that a partition's floors cover, if there are any. It may run
// in any shard. It is also called periodically, which repeats a sweep that has failed or has been
// overtaken by another floor. Sweeps are not background work, because writers may be waiting for
// the space.
func (lm *Mode) sweep(part ring.Partition) {
	if s := replica.BeginSweep(lm.env.Replica, part); s != nil {
		lm.continueSweep(s)
	}
}

func (lm *Mode) continueSweep(s *replica.Sweep) {
	lm.env.Do(s.NextPage(func(err error) {
		if err != nil || s.IsDone() {
			s.End()
			return
		}
		lm.continueSweep(s)
	}))
}
