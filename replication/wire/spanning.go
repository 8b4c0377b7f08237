package wire

import (
	"bytes"
	"fmt"
	"slices"

	"kvd/replication/ring"
)

// This file has the rules for a transaction whose keys are in several partitions of a cluster.

const (
	// MaxSpanningTxnKeys and MaxSpanningTxnBytes limit the whole transaction, as MaxTxnKeys and
	// MaxTxnBytes limit its share of each partition. Only a request that a node makes itself can
	// reach them; any other must fit in a message.
	MaxSpanningTxnKeys  = 1 << 18
	MaxSpanningTxnBytes = 16 << 20

	// VersionSlotBytes is the size of a slot; see Txn.RecordsVersions.
	VersionSlotBytes = 8
)

// SpansPartitions reports whether the keys and Home are in more than one partition.
func (t *Txn) SpansPartitions() bool { return t.keyElsewhere() != nil }

// keyElsewhere returns the first key that is not in the partition of the request, or nil.
func (t *Txn) keyElsewhere() []byte {
	first := t.firstKey()
	part := ring.PartitionOf(first)
	for key := range t.Keys() {
		if !bytes.Equal(key, first) && ring.PartitionOf(key) != part {
			return key
		}
	}
	return nil
}

// CheckPartition returns ErrCrossTag if t spans partitions.
func (t *Txn) CheckPartition() error {
	if key := t.keyElsewhere(); key != nil {
		return fmt.Errorf("%w, but %s and %s do not; use keys such as %s/{x}a and %[4]s/{x}b",
			ErrCrossTag, quote(t.firstKey()), quote(key), ring.Atomic)
	}
	return nil
}

// checkForCluster validates t against the limits of a cluster.
func (t *Txn) checkForCluster() error {
	switch {
	case t != nil && t.Step != nil:
		return t.checkStep()
	case t == nil || !t.SpansPartitions():
		return t.check(MaxObjectKeyBytes, MaxObjectValueBytes, MaxTxnKeys, MaxTxnBytes)
	}

	err := t.check(MaxObjectKeyBytes, MaxObjectValueBytes, MaxSpanningTxnKeys, MaxSpanningTxnBytes)
	if err != nil || len(t.Writes) == 0 { // a snapshot has no shares
		return err
	}
	if last := &t.Writes[len(t.Writes)-1]; t.RecordsVersions {
		isAtHome := ring.PartitionOf(last.Key) == ring.PartitionOf(t.firstKey())
		if !isAtHome || len(last.Value) < VersionSlotBytes*(len(t.Writes)-1) {
			return errNoSlots
		}
	} else if slices.ContainsFunc(t.Writes, func(w TxnWrite) bool { return w.Slot > 0 }) {
		return errNoSlots
	}
	if t.count() <= MaxTxnKeys && t.Size() <= MaxTxnBytes {
		return nil
	}
	return t.checkShares()
}

// checkShares applies the limits of each partition.
func (t *Txn) checkShares() error {
	type share struct{ checks, reads, writes, bytes int }
	shares := make([]share, ring.Partitions)
	of := func(key []byte, otherBytes int) *share {
		s := &shares[ring.PartitionOf(key)]
		s.bytes += len(key) + otherBytes
		return s
	}
	for _, c := range t.Checks {
		of(c.Key, len(c.Have)).checks++
	}
	for _, key := range t.Reads {
		of(key, 0).reads++
	}
	for _, w := range t.Writes {
		of(w.Key, w.size()).writes++
	}

	for key := range t.Keys() {
		s := of(key, -len(key))
		if keys := max(s.checks, s.reads, s.writes); keys > MaxTxnKeys || s.bytes > MaxTxnBytes {
			return fmt.Errorf("%w: it has %d keys and %d bytes in the partition of %s, and the "+
				"limits are %d and %d", ErrTxnTooLarge, keys, s.bytes, quote(key), MaxTxnKeys,
				MaxTxnBytes)
		}
	}
	return nil
}

// CheckMessageSize returns ErrTxnTooLarge unless t fits in a message.
func (t *Txn) CheckMessageSize() error { return t.checkSize(t.messageSpace()) }
