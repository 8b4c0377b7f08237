package replica

import (
	"errors"
	"fmt"

	"kvd/replication/internal/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// This file looks up the policy of a bucket, and supports changing it. Objects that were written
// under one policy may be invalid under another. A bucket is therefore first closed, which rejects
// its writes, and each node then counts its objects to check that it is empty.

// policy returns the conflict resolution policy of the key's bucket.
func (st *objectStore) policy(key []byte) version.Policy {
	return st.policyUnder(st.rules.Load(), key)
}

// policyUnder is like policy, but applies the given rules. A commit record belongs to no bucket,
// and is always a Paxos record.
func (st *objectStore) policyUnder(rules *ring.Rules, key []byte) version.Policy {
	if cas.IsCommitKey(key) {
		return version.Linearizable
	}
	if p, ok := rules.Of(key); ok {
		return p
	}
	return st.defaultPolicy(key)
}

// ErrBucketClosed rejects a write to a bucket whose policy is being changed. The write has no
// effect, and can be retried shortly.
var ErrBucketClosed = fmt.Errorf(
	"%w: the rule of the key's bucket is being changed; try again shortly",
	wire.ErrOverloaded)

// CountKeys returns the job that counts the objects in a bucket, up to wire.MaxHoldingCount. A
// change of the bucket's rule uses it to check that the bucket is empty. An error becomes
// Holding.Fault.
func CountKeys(bucket string, done func(wire.Holding)) *Work {
	var h wire.Holding
	run := func(r *Replica, _ *Work) error { return r.objects.countBucket(bucket, &h) }
	return newJob(JobCountKeys, run, func(err error) {
		if err != nil {
			h.Fault = err.Error()
		}
		done(h)
	})
}

// countBucket counts live keys, tombstones (Deletions), and objects of other owners (Others).
func (st *objectStore) countBucket(bucket string, h *wire.Holding) error {
	st.waitForWriters() // they may have begun before the bucket was closed
	for part := range ring.Partition(ring.Partitions) {
		// The commit record is read first, because its writes move from there to their keys.
		committed, err := st.committedKeys(bucket, part)
		if err != nil {
			return err
		}

		p := st.lock(part)
		isRetained := st.retains(part)
		p.mu.Unlock()

		before := *h
		err = st.eachInBucket(bucket, part,
			func(key, object []byte) (more bool, err error) {
				switch o, _, err := decodeStored(object, nil, part, key); {
				case err != nil:
					return false, err
				case !isRetained:
					h.Others++ // held only as a fallback replica
				case o.Deleted():
					h.Deletions++
				default:
					h.Keys++
					h.Such = string(key[:min(len(key), maxExampleKeyBytes)]) // an example
				}
				return h.Keys+h.Deletions+h.Others < wire.MaxHoldingCount, nil
			})

		// A committed transaction may not have written its keys yet, and counts as one key.
		if len(committed) > 0 && *h == before {
			h.Keys++
			h.Such = string(committed[0][:min(len(committed[0]), maxExampleKeyBytes)])
		}
		if err != nil || h.Keys+h.Deletions+h.Others >= wire.MaxHoldingCount {
			return err
		}
	}

	return nil
}

// maxExampleKeyBytes limits the length of the key that countBucket reports as an example.
const maxExampleKeyBytes = 64

// eachInBucket calls fn for the objects of a bucket in one partition until fn returns false. The
// keys of the unnamed bucket are interleaved with the named buckets. A StoreIter cannot seek, so a
// named bucket is skipped by opening a new iterator after it.
func (st *objectStore) eachInBucket(bucket string, part ring.Partition,
	fn func(key, object []byte) (more bool, err error)) error {
	lower, upper := DataRange(part)
	if bucket != "" {
		lower = AppendDataKey(nil, part, []byte(bucket+"/"))
		upper = PrefixEnd(lower)
	}

	for lower != nil {
		it := st.store.Iter(lower, upper)
		lower = nil
		for lower == nil && it.Next() {
			key := it.Key()[DataHeadBytes:]
			if name := ring.BucketOf(key); string(name) != bucket {
				lower = PrefixEnd(AppendDataKey(nil, part, key[:len(name)+1]))
				break
			}
			if cas.IsCommitKey(key) {
				continue
			}
			if more, err := fn(key, it.Value()); !more || err != nil {
				return errors.Join(err, it.Close())
			}
		}

		if err := it.Close(); err != nil {
			return err
		}
	}

	return nil
}

// CheckLinearizableBuckets returns an error if a linearizable bucket contains an object that is not
// a Paxos record. A node that is configured with a list of members may have accepted writes under
// other rules before its cluster was bootstrapped.
func CheckLinearizableBuckets(store Store, rules ring.Rules) error {
	r := objectStore{store: store}
	for _, name := range rules.Buckets() {
		if rules.Rule(name) != ring.Steady(version.Linearizable) {
			continue
		}

		for part := range ring.Partition(ring.Partitions) {
			err := r.eachInBucket(name, part, func(key, object []byte) (more bool, err error) {
				o, err := version.DecodeObject(object)
				if _, isRecord := cas.RecordOf(o); err == nil && !isRecord {
					err = fmt.Errorf("bucket %q cannot be linearizable because it already "+
						"contains key %q; empty the bucket, then run kvd bucket set", name, key)
				}
				return err == nil, err
			})
			if err != nil {
				return err
			}
		}
	}

	return nil
}
