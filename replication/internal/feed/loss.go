package feed

import (
	"errors"
	"fmt"
	"slices"

	"kvd/replication/ring"
)

// This file detects that a cluster may have lost acknowledged writes, so that a mirror of its data
// does not copy the loss. A write at a quorum is on a majority of the owners of its partition, so
// it can be lost only if a majority of those owners lose their disks.
//
// The caller keeps a baseline: a Cursor that records the disk of each member and a position in its
// journal. CheckLoss compares the baseline with a Response (message.go). The Response has a Page
// from each member that has responded, which names its disk, and a Layout, which lists the members
// and the owners of each partition. A disk is reverted if it has been set back to an earlier state,
// as by a snapshot.

// ErrDataLost means that writes that were acknowledged at a quorum may be gone.
var ErrDataLost = errors.New("data may have been lost")

// diskState compares the disk of a member with the one that a cursor records.
type diskState uint8

const (
	diskSilent diskState = iota // the member has not responded
	diskIntact
	diskAdded // the cursor records none, so the member has its data from the others
	diskLost  // it has been replaced or reverted, or the member has been declared dead
)

// diskStates has the states by node.
type diskStates map[uint32]diskState

// compareDisks returns the state of each member's disk. A member that the layout lacks counts as
// lost, unless the layout is older than the cursor and may just not have it yet.
func compareDisks(c *Cursor, response *Response) diskStates {
	states := diskStates{}
	for _, j := range c.journals {
		if !response.Layout.isMember(j.Node) && response.Layout.epoch >= c.epoch {
			states[j.Node] = diskLost
		}
	}

	for _, p := range response.Pages {
		switch j := c.find(p.Node); {
		case j == nil || j.Disk == 0:
			states[p.Node] = diskAdded
		case j.Disk != p.Disk || p.IsReverted():
			states[p.Node] = diskLost
		default:
			states[p.Node] = diskIntact
		}
	}
	return states
}

// withMajority returns the partitions in which a majority of the owners is in the given states.
func (d diskStates) withMajority(l *Layout, states ...diskState) (parts Set) {
	counts := func(node uint32) bool { return slices.Contains(states, d[node]) }
	for part := range ring.Partition(ring.Partitions) {
		if hasMajority(l.parts[part].owners, counts) {
			parts.Add(part)
		}
	}
	return parts
}

// CheckLoss compares the disks that baseline records with the response to baseline.Request. It
// returns the next baseline, and the partitions of which too few owners have responded to rule out
// a loss. It returns ErrDataLost if a partition has lost a majority of its disks.
func CheckLoss(baseline *Cursor, response *Response) (next Cursor, unknown Set, err error) {
	if !baseline.IsNew() && baseline.Identity() != response.Identity() {
		return next, unknown, badCursor("the data has been restored or replaced")
	}

	states := compareDisks(baseline, response)
	for part := range states.withMajority(response.Layout, diskLost).All() {
		return next, unknown, fmt.Errorf("%w: a majority of the disks of partition %d has been "+
			"lost, or reverted to a snapshot", ErrDataLost, part)
	}

	hasDisk := func(state diskState) bool {
		return slices.ContainsFunc(baseline.journals, func(j journal) bool {
			return states[j.Node] == state
		})
	}

	// A rebuilt cluster can have the same ID, so added members are trusted only if at least one
	// disk of the baseline is intact.
	switch {
	case len(baseline.journals) == 0 || hasDisk(diskIntact):
		unknown = states.withMajority(response.Layout, diskLost, diskSilent)
		return nextBaseline(baseline, response, states), unknown, nil
	case hasDisk(diskSilent):
		return *baseline, allPartitions(), nil
	}
	return next, unknown, fmt.Errorf("%w: all disks have been replaced", ErrDataLost)
}

// nextBaseline records the present disks and the heads of their journals. A lost disk stays on
// record until its partitions have been repaired, so that losses in different checks add up.
func nextBaseline(old *Cursor, response *Response, states diskStates) Cursor {
	// The baseline moves ahead without reading the changes. All partitions are therefore marked as
	// unread, so that a watcher that resumes from it does not skip those changes.
	next := Cursor{History: response.History, epoch: max(old.epoch, response.Layout.epoch),
		unread: allPartitions()}
	for _, j := range old.journals {
		state := states[j.Node]
		if state == diskSilent || (state == diskLost && !isRepaired(j.Node, response)) {
			next.journals = append(next.journals, journal{Position: j.Position})
		}
	}
	for _, p := range response.Pages {
		if next.find(p.Node) == nil {
			next.journals = append(next.journals, journal{Position: Position{p.Source, p.Head}})
		}
	}
	return next
}

// isRepaired reports whether all owners of each partition of a node have responded and caught up.
func isRepaired(node uint32, response *Response) bool {
	for part := range ring.Partition(ring.Partitions) {
		owners := response.Layout.parts[part].owners
		lacksData := func(owner uint32) bool {
			return !slices.ContainsFunc(response.Pages, func(p Page) bool {
				return p.Node == owner && !p.Incomplete.Has(part)
			})
		}
		if slices.Contains(owners, node) && slices.ContainsFunc(owners, lacksData) {
			return false
		}
	}
	return true
}
