package replication

import (
	"bytes"
	"errors"
	"fmt"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/version"
)

// EachMerged merges the databases of a cluster's nodes and calls fn for each key, partition by
// partition. It passes all values that no write has replaced, the most recently written first. If a
// node's database is missing, the writes that it acknowledged are included if any other node has
// them. The key and values are valid only during the call.
func EachMerged(dbs []*lsm.DB, fn func(key []byte, values []version.Sibling) error) error {
	lower, upper := replica.ObjectKeys()
	its := make([]*lsm.Iter, 0, len(dbs))
	more := make([]bool, len(dbs))
	for i, db := range dbs {
		its = append(its, db.NewIter(lsm.IterOptions{Lower: lower, Upper: upper}))
		more[i] = its[i].First()
	}
	now := time.Now().UnixMilli()
	var err error
	for _, it := range its {
		err = errors.Join(err, it.Err())
	}
	for err == nil {
		var key []byte
		for i, it := range its {
			if more[i] && (key == nil || bytes.Compare(it.Key(), key) < 0) {
				key = it.Key()
			}
		}
		if key == nil {
			break
		}
		key = bytes.Clone(key)
		err = mergeAt(its, more, key, now, fn)
	}
	for _, it := range its {
		err = errors.Join(err, it.Close())
	}
	return err
}

// mergeAt merges the objects of the iterators that are positioned at key, and advances them.
func mergeAt(its []*lsm.Iter, more []bool, key []byte, now int64,
	fn func(key []byte, values []version.Sibling) error) error {
	_, user, ok := replica.ObjectKey(key)
	if !ok {
		return fmt.Errorf("%q is not the storage key of an object", key)
	}
	var merged version.Object
	for i, it := range its {
		if !more[i] || !bytes.Equal(it.Key(), key) {
			continue
		}
		o, err := version.DecodeObject(bytes.Clone(it.Value()))
		if err != nil {
			return fmt.Errorf("%q: %w", user, err)
		}
		merged = version.Merge(merged, o, version.KeepSiblings)
		if more[i] = it.Next(); it.Err() != nil {
			return it.Err() // the other copies alone may be stale
		}
	}
	if values := merged.ValuesAt(now); len(values) > 0 {
		return fn(user, values)
	}
	return nil
}
