package replica

import (
	"bytes"
	"errors"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/invariants"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// This file purges the deleted keys of a closed bucket without a grace period. The coordinator of
// the change of its rule has made sure that no value exists that they could hide; see
// topology.bucketOp. Hints may stay, because handoff sends the current object.

var errPurgePaused = errors.New("a backup is taking its checkpoints; try again shortly")

// purgeBucket deletes the objects without a value in one partition, and returns their number.
func (r *Replica) purgeBucket(w *Work, step *BucketStep, part ring.Partition) (int, error) {
	var entries []Entry
	purged := 0
	flush := func() error {
		n, err := r.purgeKeys(step, part, entries, w.WallMillis)
		purged += n
		entries = entries[:0]
		return err
	}

	err := r.objects.eachInBucket(step.Bucket, part, func(key, _ []byte) (more bool, err error) {
		entries = append(entries, Entry{Key: bytes.Clone(key)})
		if len(entries) == lockedObjects {
			err = flush()
		}
		return true, err
	})
	if err == nil && len(entries) > 0 {
		err = flush()
	}
	return purged, err
}

// purgeKeys deletes those of the objects that have no value, in one batch.
func (r *Replica) purgeKeys(step *BucketStep, part ring.Partition, entries []Entry,
	wallMillis int64) (purged int, _ error) {
	st := &r.objects
	if err := st.prefetchAllRemote(part, entries); err != nil {
		return 0, err
	}

	p := st.lock(part)
	defer p.mu.Unlock()

	// The request may be late. Once the bucket has been open again, a tombstone may hide a value.
	isClosed := st.policy(entries[0].Key) == version.Closed
	if !isClosed || st.placement.Load().Epoch != step.PurgeIn {
		return 0, nil
	}
	if r.acceptor.isPaused.Load() { // see Replica.PauseCommits
		return 0, errPurgePaused
	}

	var b lsm.Batch
	var changes []change
	state := &r.acceptor.parts[part]
	promise := state.promise
	hasRecords := false
	for _, e := range entries {
		old, data, err := st.read(part, e.Key)
		if err != nil {
			return 0, err
		}
		if data == nil || !st.mayPurge(step, part, e.Key, &old) {
			continue
		}

		if rec, isRecord := cas.RecordOf(old); isRecord {
			hasRecords = true
			promise.NotePurge(&rec)
		}
		b.Delete(DataKey(part, e.Key))
		st.updateIndexes(&b, part, e.Key, &old, &version.Object{})
		changes = append(changes, change{key: e.Key, old: old})
	}
	if len(changes) == 0 {
		return 0, nil
	}

	// The purge generation is the revision of absent keys, which must not repeat.
	if hasRecords {
		promise.Gen = max(promise.Gen, state.promise.Gen+1)
		r.acceptor.putPromise(&b, part, &promise)
	}

	p.handedOffIn = r.incarnation.current.Load() // the dots of these keys are forgotten
	r.trees.stage(&b, part, changes)
	if invariants.Enabled {
		r.trees.assertStaged(&b, part, changes)
	}
	err := applyMetadata(st.store, &b)
	if IsVisible(err) {
		r.trees.commit(part, changes, wallMillis)
		state.set(promise)
	}
	return len(changes), err
}
