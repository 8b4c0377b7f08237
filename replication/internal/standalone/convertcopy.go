package standalone

import (
	"encoding/binary"

	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// copier encodes the copies of a conversion, which are objects in the cluster layout.
//
// The form of a copy depends on the object. One in the blind format has a single value, without an
// expiry time or a version. A versioned key is one in a linearizable bucket.
type copier struct {
	buckets *bucketConfig
	actor   version.Actor // of all dots
	// The copies of all objects in the blind format begin with head, and differ only in the value
	// that follows with its length.
	head []byte
}

func newCopier(self ring.NodeID, buckets *bucketConfig) copier {
	actor := version.MakeActor(self.Number(), FirstIncarnation)
	// The timestamp is lower than that of any write in the cluster.
	first := version.Sibling{Dot: version.Dot{Actor: actor, Seq: 1}, Stamp: 1}
	encoded := version.Object{}.Update(nil, first, version.KeepSiblings).AppendTo(nil)
	head := encoded[:len(encoded)-1] // the last byte is the length of the value
	return copier{buckets: buckets, actor: actor, head: head}
}

// copyCurrent adds the copy of the iterator's current object to b.
func (c *copier) copyCurrent(b *lsm.Batch, it *PairIter) {
	if it.values != nil {
		c.copyValues(b, it.Key(), it.values)
	} else {
		c.copyTo(b, it.Key(), it.Value())
	}
}

// copyTo adds to b the copy of an object in the blind format, given its key and its only value.
func (c *copier) copyTo(b *lsm.Batch, key, value []byte) {
	if c.buckets.isVersioned(key) {
		c.copyValues(b, key, []version.Sibling{{Value: value}})
		return
	}
	// The copy is c.head, the length of the value and the value. The length is shifted because
	// its lowest bit would mark a tombstone.
	// PutUnder joins the parts of the key and of the value directly in the batch.
	var under [replica.DataHeadBytes]byte
	var head [kv.ValueExtra]byte
	kv.PutUnder(b, replica.AppendDataKey(under[:0], ring.PartitionOf(key), nil), key,
		binary.AppendUvarint(append(head[:0], c.head...), uint64(len(value))<<1), value)
}

// copyValues adds the copy of an object in any other format to b.
func (c *copier) copyValues(b *lsm.Batch, key []byte, values []version.Sibling) {
	if c.buckets.isVersioned(key) {
		copyVersioned(b, key, values)
		return
	}

	o := version.Object{}
	for i, v := range values { // the most recent value first
		v.Dot = version.Dot{Actor: c.actor, Seq: uint64(i + 1)}
		v.Stamp = version.Stamp(len(values) - i)
		o = o.Update(nil, v, version.KeepSiblings)
	}
	kv.PutUnder(b, replica.AppendDataKey(nil, ring.PartitionOf(key), nil), key, nil,
		o.AppendTo(nil))
}

// deleteCopy adds the deletion of the copy of key to b.
func deleteCopy(b *lsm.Batch, key []byte) {
	kv.DeleteUnder(b, replica.AppendDataKey(nil, ring.PartitionOf(key), nil), key)
}
