package env

import (
	"bytes"
	"slices"

	"kvd/lsm/kv"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// HasNewDisk reports whether this node has lost a disk, and the topology does not yet record that
// the new one has caught up. Below the newest feature level, it records no such thing.
func (e *Env) HasNewDisk() bool {
	m, _ := e.Place.Member(e.Self)
	isUnrecorded := e.StartedEmpty && !e.Copied && m.Disk != 0 && m.Disk != e.Config.Disk
	return m.IsCatchingUp || (isUnrecorded && ring.HasNewFeatures(e.Level()))
}

// HasUnrecordedDisk reports whether this node runs on a new disk while the topology still names its
// previous one. That disk may return, as when a volume is mounted again, and would then lack
// whatever this one has acknowledged.
func (e *Env) HasUnrecordedDisk() bool { return e.HasNewDisk() && !e.OnRecordedDisk() }

// HasLoss reports whether a partition may have lost acknowledged writes, and no operator has
// accepted that. Its requests then fail with wire.ErrLossNotAccepted, unless they are sloppy or
// access only caches.
func (e *Env) HasLoss(part ring.Partition) bool { return e.Losses.Has(int(part)) }

// HasPublishedLoss is HasLoss in the latest View. It is safe for concurrent use.
func (e *Env) HasPublishedLoss(part ring.Partition) bool {
	return e.shared.view.Load().losses.Has(int(part))
}

// TouchesLoss reports whether HasLoss holds for a partition that a request accesses.
func (e *Env) TouchesLoss(op *wire.Op) bool {
	switch {
	case e.Losses == ring.PartitionSet{}:
		return false
	case op.Kind == wire.KindPage:
		return op.Part < ring.Partitions && e.HasLoss(op.Part)
	}
	return anyKey(op, func(key []byte) bool { return e.HasLoss(ring.PartitionOf(key)) })
}

// IsOnlyForCaches reports whether all keys that a request may access are in cache buckets, which
// may lose keys at any time.
func (e *Env) IsOnlyForCaches(op *wire.Op) bool {
	caches := e.Topology.Settings.Caches()
	isDurable := func(key []byte) bool {
		_, isCached := caches.Of(key)
		return !isCached
	}
	if op.Kind != wire.KindPage {
		return !anyKey(op, isDurable)
	}
	if isDurable(op.Lower) || len(op.Upper) == 0 {
		return false
	}
	bucketEnd := kv.AppendPrefixEnd(nil, op.Lower[:len(ring.BucketOf(op.Lower))+1])
	return bytes.Compare(op.Upper, bucketEnd) <= 0
}

// anyKey reports whether one of the keys of a request matches.
func anyKey(op *wire.Op, matches func(key []byte) bool) bool {
	found := matches(op.Key)
	for i := range op.Others {
		found = found || matches(op.Others[i].Key)
	}
	if t := op.Txn; t != nil {
		found = found || slices.ContainsFunc(t.Reads, matches) ||
			slices.ContainsFunc(t.Checks, func(c wire.Check) bool { return matches(c.Key) }) ||
			slices.ContainsFunc(t.Writes, func(w wire.TxnWrite) bool { return matches(w.Key) })
	}
	return found
}
