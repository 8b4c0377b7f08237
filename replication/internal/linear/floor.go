package linear

import (
	"bytes"

	"kvd/replication/cas"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file connects evictions and flushes to the local replica; see package floor.

// remove queues an eviction or a flush at this node's partition leader.
func (r *casOp) remove(e *env.Env) {
	removal, err := newRemoval(e, &r.op)
	if err != nil {
		r.respond(e, wire.AppendOpError(nil, err, true))
		return
	}
	r.local = cas.Request{Removal: removal, Of: r}
	r.submit(e, r.mode.leaderOpOf(r.part), &r.local)
}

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
	// A watcher that is current must have seen every acknowledged flush, but it learns of a floor
	// only as the replicas sweep.
	if r.IsFlush && hasFeed {
		return nil, floor.ErrUnsupported
	}

	// A commit record that is tiered to an object store leaves only a stub on the local disk, from
	// which its floors cannot be read. A change of leader needs them, and must not depend on the
	// object store.
	r.NeedsTombstones = e.Replica.HasRemoteTables()
	return r, nil
}

// noteReads protects the keys that a request reads from the next eviction. The reads of a watcher
// do not count.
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
	e := l.mode.env
	w := replica.NewUnsyncedWork(&replica.Survey{Survey: s, Replica: e.Replica, Part: l.part},
		env.ForFloor)
	w.Part = l.part
	e.Do(w)
}

func (lm *Mode) floorWorkDone(w *replica.Work) {
	switch op := replica.OperationOf(w).(type) {
	case *replica.Survey:
		op.Err = w.Result.Err
		l := lm.leaderOpOf(w.Part)
		l.leader.Surveyed(op.Survey, lm.env.Clocks.ExpiryTime())
		l.advance(lm.env)
	case *replica.Sweep:
		if next := op.NextWork(env.ForFloor); next != nil && w.Result.Err == nil {
			lm.env.Do(next)
		} else {
			op.End()
		}
	}
}

// sweep starts to delete the records that a partition's floors cover, if there are any. It may run
// in any shard. It is also called periodically, which repeats a sweep that has failed or has been
// overtaken by another floor. Sweeps are not background work, because writers may be waiting for
// the space.
func (lm *Mode) sweep(part ring.Partition) {
	if s := replica.BeginSweep(lm.env.Replica, part); s != nil {
		lm.env.Do(s.NextWork(env.ForFloor))
	}
}
