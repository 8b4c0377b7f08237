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
// its writes, and each node then counts its objects to check that it is empty. What is left of
// deleted keys is purged; see bucketpurge.go.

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

// BucketStep is one step of a walk through a bucket on this node. A step ends with a partition.
type BucketStep struct {
	Bucket string
	From   ring.Partition
	// Now is the time by which the cluster judges expiry, and Passed the time up to which expired
	// values may be purged. Those in between reappear if the clocks turn out to be ahead.
	Now, Passed int64
	// IsThorough makes the walk look for values behind any number of deleted keys. Otherwise there
	// is one step, which ends at wire.MaxHoldingCount objects of any kind.
	IsThorough bool
	// PurgeIn, unless it is 0, is the epoch of a topology in which the bucket is closed, and no
	// member has a value of it. While that is the node's epoch, the step purges the deleted keys.
	PurgeIn uint64
}

// BucketCount is the result of a BucketStep. Deletions counts all that a purge has left of the
// objects that may be purged: tombstones, expired values, and records below a floor.
type BucketCount struct {
	wire.Holding
	Next ring.Partition `json:"next,omitempty"` // where the walk continues; 0 if it has ended
}

// A step ends after about this many objects, so that it takes a fraction of a second.
const (
	countedPerStep = 64 << 10
	purgedPerStep  = 8 << 10
)

// CountKeys returns the job of a step. A change of the bucket's rule uses it to check that the
// bucket is empty, and to make it so. An error becomes Holding.Fault.
func CountKeys(step BucketStep, done func(BucketCount)) *Work {
	var c BucketCount
	run := func(r *Replica, w *Work) error { return r.walkBucket(w, &step, &c) }
	w := newJob(JobCountKeys, run, func(err error) {
		if err != nil {
			c.Fault = err.Error()
		}
		done(c)
	})
	if step.PurgeIn != 0 {
		return w.synced() // a crash must not bring back an object of the old policy
	}
	return w
}

func (r *Replica) walkBucket(w *Work, step *BucketStep, c *BucketCount) error {
	r.objects.waitForWriters() // they may have begun before the bucket was closed
	purged := 0
	for part := step.From; part < ring.Partitions; part++ {
		if c.Deletions >= countedPerStep || purged >= purgedPerStep {
			c.Next = part
			return nil
		}

		if step.PurgeIn != 0 {
			n, err := r.purgeBucket(w, step, part)
			if err != nil {
				return err
			}
			purged += n
		}

		err := r.objects.countBucket(step, part, &c.Holding)
		if err != nil || step.hasEnough(&c.Holding) {
			return err
		}
	}
	return nil
}

// hasEnough reports whether counting more objects is pointless.
func (s *BucketStep) hasEnough(h *wire.Holding) bool {
	n := h.Keys + h.Others + h.Expired
	if !s.IsThorough {
		n += h.Deletions
	}
	return n >= wire.MaxHoldingCount
}

// countBucket adds the objects of one partition to h.
func (st *objectStore) countBucket(step *BucketStep, part ring.Partition, h *wire.Holding) error {
	// The commit record is read first, because its writes move from there to their keys.
	committed, err := st.committedKeys(step.Bucket, part)
	if err != nil {
		return err
	}

	p := st.lock(part)
	isRetained := st.retains(part)
	p.mu.Unlock()

	before := h.Keys
	err = st.eachInBucket(step.Bucket, part, func(key, object []byte) (more bool, err error) {
		switch o, _, err := decodeStored(object, nil, part, key); {
		case err != nil:
			return false, err
		case st.mayPurge(step, part, key, &o):
			h.Deletions++
		case !st.hasValue(part, key, &o, step.Now) && step.IsThorough:
			h.Expired++
		case !st.hasValue(part, key, &o, step.Now):
			h.Deletions++ // nothing is purged, and version 1.2 does not know Expired
		case !isRetained:
			h.Others++ // held only as a fallback replica
		default:
			h.Keys++
			h.Such = string(key[:min(len(key), maxExampleKeyBytes)]) // an example
		}
		return !step.hasEnough(h), nil
	})

	// A committed transaction may not have written its keys yet, and counts as one key.
	if len(committed) > 0 && h.Keys == before {
		h.Keys++
		h.Such = string(committed[0][:min(len(committed[0]), maxExampleKeyBytes)])
	}
	return err
}

// mayPurge reports whether an object has no value, and gets none back if the clocks are corrected.
func (st *objectStore) mayPurge(step *BucketStep, part ring.Partition, key []byte,
	o *version.Object) bool {
	return !st.hasValue(part, key, o, step.Now) && !st.hasValue(part, key, o, step.Passed)
}

// hasValue reports whether a read of this replica could return a value from the object of a key.
func (st *objectStore) hasValue(part ring.Partition, key []byte, o *version.Object,
	now int64) bool {
	rec, isRecord := cas.RecordOf(*o)
	if isRecord && st.floorsOf(part).Covers(key, uint64(rec.At)) {
		return false
	}
	return len(o.ValuesAt(now)) > 0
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
