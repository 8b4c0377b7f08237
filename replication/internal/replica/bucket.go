package replica

import (
	"errors"
	"fmt"

	"kvd/replication/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Policy says what becomes of the writes of a key.
func (r *Replica) Policy(key []byte) version.Policy {
	if p, ok := r.rules.Load().Of(key); ok {
		return p
	}
	return r.defaultPolicy(key)
}

// ErrBucketClosed refuses to write into a bucket that is on its way to another policy. Nothing has
// changed, and it takes a moment.
var ErrBucketClosed = fmt.Errorf(
	"%w: the rule of the key's bucket is being changed; try again shortly",
	wire.ErrOverloaded)

// countBucket counts what there is of a bucket.
func (r *Replica) countBucket(w *Work) error {
	for part := range r.parts {
		// What has begun before the bucket was closed is in the store then.
		r.parts[part].waitForWriters()
	}
	h := &w.Result.Holding
	for part := range ring.Partition(ring.Partitions) {
		err := r.eachInBucket(string(w.Key), part, nil,
			func(key, object []byte) (more bool, err error) {
				o, err := version.DecodeObject(object)
				if err != nil {
					return false, fmt.Errorf("%w: partition %d, key %q", err, part, key)
				}
				switch {
				case !r.retains(part):
					h.Others++
				case o.Deleted():
					h.Deletions++
				default:
					h.Keys++
					h.Such = string(key[:min(len(key), maxExampleKeyBytes)])
				}
				return h.Keys+h.Deletions+h.Others < wire.HoldingMost, nil
			})
		if err != nil || h.Keys+h.Deletions+h.Others >= wire.HoldingMost {
			return err
		}
	}
	return nil
}

// maxExampleKeyBytes bounds the key that is named as an example.
const maxExampleKeyBytes = 64

// eachInBucket calls fn with all objects of a bucket in a partition, from a key on, until it wants
// no more. Those of the bucket without a name lie between the others, which are skipped.
func (r *Replica) eachInBucket(bucket string, part ring.Partition, from []byte,
	fn func(key, object []byte) (more bool, err error)) error {
	lower, upper := DataRange(part)
	if bucket != "" {
		lower = AppendDataKey(nil, part, []byte(bucket+"/"))
		upper = PrefixEnd(lower)
	}
	if first := AppendDataKey(nil, part, from); string(first) > string(lower) {
		lower = first
	}
	for lower != nil {
		it := r.store.Iter(lower, upper)
		lower = nil
		for lower == nil && it.Next() {
			key := it.Key()[DataHeadBytes:]
			if name := ring.BucketOf(key); string(name) != bucket {
				lower = PrefixEnd(AppendDataKey(nil, part, key[:len(name)+1]))
				break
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

// CheckLinearizableBuckets refuses a store that has something else than records in a linearizable
// bucket: a node with a list may have had other rules before its cluster is founded.
func CheckLinearizableBuckets(store Store, rules ring.Rules) error {
	r := Replica{store: store}
	for _, name := range rules.Buckets() {
		if rules.Rule(name) != ring.Steady(version.Linearizable) {
			continue
		}
		for part := range ring.Partition(ring.Partitions) {
			err := r.eachInBucket(name, part, nil, func(key, object []byte) (more bool, err error) {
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
