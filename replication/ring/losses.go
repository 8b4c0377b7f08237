package ring

import (
	"math/bits"
	"slices"
	"strconv"
)

// A quorum write is stored on a majority of the owners of its partition. It may therefore be gone
// once a majority of them lack their data at the same time, each because it was declared dead, or
// because its new disk has not caught up (Member.IsCatchingUp). With one replica that takes one
// disk, with two or three it takes two, and with five it takes three.
//
// The topology then lists the partition in Losses, and its keys fail until an operator accepts the
// loss. Declaring a member dead is an operator's decision already, so that change is refused unless
// it accepts the loss that it causes.

// lostRounds returns the number of Paxos rounds that the versions of linearizable keys skip when a
// loss is accepted. It exceeds the leader changes that only the lost disks may have seen. While
// rounds are plentiful, it also exceeds the difference between the skips of restored members.
func lostRounds(versionBound uint64) uint64 {
	if versionBound < maxVersionsAbove/4 {
		return 1 << 20
	}
	return 1 << 16
}

// Count returns the number of partitions in the set.
func (s *PartitionSet) Count() (n int) {
	for _, word := range s {
		n += bits.OnesCount64(word)
	}
	return n
}

// lacksData reports whether a node may lack writes that it has acknowledged.
func (t *Topology) lacksData(id NodeID) bool {
	at, isMember := t.member(id)
	return !isMember || t.Members[at].State == Lost || t.Members[at].IsCatchingUp
}

// isMajorityLost reports whether a write may have been stored only on owners that lack their data.
func (t *Topology) isMajorityLost(owners []NodeID) bool {
	return atLeast(owners, t.lacksData, majority(owners))
}

// countMajorityLost returns the number of partitions in which a majority of the owners lack their
// data.
func (t *Topology) countMajorityLost() (n int) {
	for part := range t.Parts {
		if t.isMajorityLost(t.Parts[part].Readers()) {
			n++
		}
	}
	return n
}

// markLosses adds the partitions that are lost with the previous disk of a member to Losses. Their
// new partition epoch keeps a node that has missed this topology from serving them.
//
// The old owners of a move count even after reads have switched, because the new owners may have
// copied from the empty disk before it was recorded.
func (t *Topology) markLosses(id NodeID) {
	isLost := func(owners []NodeID) bool {
		return slices.Contains(owners, id) && t.isMajorityLost(owners)
	}
	before := t.Losses
	for part := range t.Parts {
		o := &t.Parts[part]
		if !t.Losses.Has(part) && (isLost(o.From) || isLost(o.Readers())) {
			t.Losses.Flip(part)
			o.Since = t.Epoch
		}
	}
	if t.Losses != before {
		t.noteLoss()
	}
}

// acceptLoss applies an [AcceptLoss].
func (t *Topology) acceptLoss(c Change) error {
	if t.Losses.Count() == 0 {
		return nil
	}
	return t.continueAfterLoss(c.VersionBound)
}

// continueAfterLoss lets all partitions serve the data that remains. The lost disks may have had
// the latest versions of linearizable keys, so new versions begin far above the known bound.
func (t *Topology) continueAfterLoss(versionBound uint64) error {
	if !HasNewFeatures(t.Level) {
		return nil
	}
	versionBound = max(versionBound, t.Settings.VersionsAbove())
	above := SkipRounds(versionBound, lostRounds(versionBound))
	if above > maxVersionsAbove {
		return refusef("%v", ErrVersionsExhausted)
	}

	next := t.Settings.with(Settings{VersionsAbove: strconv.FormatUint(above, 10)})
	if len(next) > maxSettings {
		return refusef("a cluster has at most %d settings, and needs one to record the loss; "+
			"remove one first", maxSettings)
	}
	t.Settings = t.raiseVersions(next)
	t.Losses = PartitionSet{}
	return nil
}
