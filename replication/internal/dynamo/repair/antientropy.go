package repair

import (
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// AntiEntropy finds the partitions in which two owners differ, and passes them to Repairs. Nodes
// that are in sync exchange only one hash. The initiator is on the left:
//
//	summary ──►            one hash over the Merkle roots of all shared partitions
//	        ◄── summary    if equal: done
//	        ◄── roots      otherwise: the root of each partition
//
// A round repairs only the initiator, so each node decides what it receives and how fast. Lost
// messages are not resent, because the next round finds the same differences.
//
// A repair reads the whole partition on both nodes, so the responder says when that would be in
// vain. Its roots have env.FlagHandoff while it has or expects hints for the initiator, and
// env.FlagRepair while it is catching up itself.
type AntiEntropy struct {
	env     *env.Env
	handoff *Handoff
	backoff *Backoff
	catchUp *CatchUp
	streams *Streams
	repairs *Repairs

	next       time.Duration
	shared     map[ring.NodeID][]ring.Partition // partitions shared with each peer
	unbuilt    []ring.Partition
	corrupt    []ring.Partition // partitions whose tree could not be built
	retry      time.Duration
	isBuilding bool                            // a WorkBuild is in progress
	peer       int                             // index in Members of the last round's peer
	rounds     map[ring.NodeID]uint64          // IDs of the summaries that await a response
	differs    map[peerPartition]time.Duration // since when a partition has differed

	nextLowSpaceRound map[ring.NodeID]time.Duration // see lowSpaceSyncPause
}

// peerPartition identifies a partition that is shared with a peer.
type peerPartition struct {
	peer ring.NodeID
	part ring.Partition
}

const (
	busyAfter           = 10 // a busy partition is compared after this many SettleTimes
	buildParallel       = 64 // trees built per Work
	corruptRetry        = time.Minute
	objectStoreRetry    = 10 * time.Second // unlike corruption, an outage ends by itself
	handoffStallTimeout = 30 * time.Second // then anti-entropy runs despite pending hints
	// lowSpaceSyncPause is the time between rounds if one of the nodes lacks room. Each of them
	// reads all values that this node has missed, in order to find the deletions among them.
	lowSpaceSyncPause = 10 * time.Second
)

func (ae *AntiEntropy) start() {
	ae.shared = make(map[ring.NodeID][]ring.Partition)
	ae.differs = make(map[peerPartition]time.Duration)
	ae.rounds = make(map[ring.NodeID]uint64)
	ae.nextLowSpaceRound = make(map[ring.NodeID]time.Duration)
	ae.unbuilt = slices.DeleteFunc(ae.env.Place.Owned(ae.env.Self), func(part ring.Partition) bool {
		return ae.env.Replica.Root(part) != replica.UnknownRoot // the tree was persisted
	})
	for _, m := range ae.env.Place.Members {
		if m.ID != ae.env.Self {
			ae.shared[m.ID] = ae.env.Place.Shared(ae.env.Self, m.ID)
		}
	}

	if ae.env.Off.Trees {
		ae.unbuilt = nil
		ae.next = env.Never
		return
	}
	ae.next = ae.env.Jitter(ae.env.Config.SyncInterval)
}

func (ae *AntiEntropy) tick() {
	if ae.env.Now.Since < ae.next {
		return
	}

	ae.next = ae.env.Now.Since + ae.env.Jitter(ae.env.Config.SyncInterval)
	if len(ae.corrupt) > 0 && !ae.isBuilding && ae.env.Now.Since >= ae.retry {
		ae.retry = ae.env.Now.Since + corruptRetry
		ae.unbuilt = append(ae.unbuilt, ae.corrupt...)
		ae.corrupt = nil
	}

	if len(ae.unbuilt) > 0 {
		// Build a few trees at a time, so that reading all data after a start does not delay
		// requests.
		if !ae.isBuilding {
			ae.buildNext()
		}
		return
	}

	for range ae.env.Place.Members {
		ae.peer = (ae.peer + 1) % len(ae.env.Place.Members)
		id := ae.env.Place.Members[ae.peer].ID
		if len(ae.shared[id]) == 0 || !ae.env.Reachable(id) {
			continue
		}

		if ae.backoff.onlyDeletions(id) || ae.backoff.onlyDeletions(ae.env.Self) {
			if ae.env.Now.Since < ae.nextLowSpaceRound[id] {
				continue
			}
			ae.nextLowSpaceRound[id] = ae.env.Now.Since + lowSpaceSyncPause
		}

		ae.rounds[id] = ae.env.NewID()
		ae.env.Counts.SyncRounds++
		ae.env.Send(id, env.ClassRequest, &env.Message{Kind: env.MsgSummary, ID: ae.rounds[id],
			Flags: env.FlagStreams, Digest: ae.summary(id)})
		return
	}
}

func (ae *AntiEntropy) buildNext() {
	ae.isBuilding = true
	w := &replica.Work{Kind: replica.WorkBuild, For: env.ForSync}
	for _, part := range ae.unbuilt[:min(len(ae.unbuilt), buildParallel)] {
		w.Entries = append(w.Entries, replica.Entry{Part: part})
	}
	ae.env.Do(w)
}

func (ae *AntiEntropy) built(w *replica.Work) {
	if w.Result.Err != nil { // probably corruption; retried after corruptRetry
		for _, e := range w.Entries {
			if t, _ := ae.env.Replica.Tree(e.Part); t == nil {
				ae.corrupt = append(ae.corrupt, e.Part)
			}
		}
	}

	if errors.Is(w.Result.Err, lsm.ErrTierAway) {
		ae.retry = min(ae.retry, ae.env.Now.Since+objectStoreRetry)
	}

	ae.unbuilt = ae.unbuilt[len(w.Entries):]
	if len(ae.unbuilt) == 0 {
		ae.isBuilding = false
		ae.next = ae.env.Now.Since + ae.env.Jitter(ae.env.Config.SyncInterval)
		return
	}
	ae.buildNext()
}

// summary hashes the roots of all partitions that are shared with a node.
func (ae *AntiEntropy) summary(id ring.NodeID) uint64 {
	shared := ae.shared[id]
	roots := make([]ring.PartitionRoot, len(shared))
	for i, part := range shared {
		roots[i] = ring.PartitionRoot{Partition: part, Root: ae.env.Replica.Root(part)}
	}
	return ring.Summary(roots)
}

func (ae *AntiEntropy) roots(id ring.NodeID) []byte {
	var b []byte
	for _, part := range ae.shared[id] {
		b = binary.LittleEndian.AppendUint64(b, ae.env.Replica.Root(part))
	}
	return b
}

func (ae *AntiEntropy) message(from ring.NodeID, m *env.Message) {
	if len(ae.unbuilt) > 0 || ae.env.Off.Trees {
		return
	}

	ae.streams.announced[from] = m.Flags&env.FlagStreams != 0
	switch {
	case m.Flags&env.FlagMore != 0:
		ae.repairs.awaitHints()
	case m.Kind == env.MsgSummary && m.Flags&env.FlagReply == 0:
		ae.compareSummary(from, m)
	case m.ID == 0 || m.ID != ae.rounds[from]:
	case m.Kind == env.MsgSummary:
		delete(ae.rounds, from)
		ae.env.Counts.SyncEqual++
		ae.foundAllEqual(from)
	default:
		delete(ae.rounds, from)
		ae.compareRoots(from, m)
	}
}

// announceHints tells a node that further hints follow, so that it does not repair the same writes
// from another replica. To older releases, this is a response that belongs to no round.
func announceHints(e *env.Env, to ring.NodeID) {
	e.Send(to, env.ClassRequest, &env.Message{Kind: env.MsgSummary,
		Flags: env.FlagReply | env.FlagStreams | env.FlagMore})
}

func (ae *AntiEntropy) foundAllEqual(id ring.NodeID) {
	ae.env.Link(id).EqualAt = ae.env.Now.Since
	ae.catchUp.foundEqual(id, ae.shared[id]...)
}

func (ae *AntiEntropy) compareSummary(from ring.NodeID, m *env.Message) {
	response := env.Message{Kind: env.MsgRoots, ID: m.ID, Flags: env.FlagReply | env.FlagStreams}
	if ae.handoff.isActive(from) || ae.env.Now.Since < ae.env.Link(from).Since+env.MaxHintDelay {
		response.Flags |= env.FlagHandoff
	}
	if ae.repairs.isCatchingUp() {
		response.Flags |= env.FlagRepair
	}

	isBusy := response.Flags&(env.FlagHandoff|env.FlagRepair) != 0
	switch {
	case m.Flags&env.FlagStreams == 0 && (ae.backoff.isActive(from) || isBusy):
		return // an older release ignores the flags; it will start another round
	case m.Digest == ae.summary(from):
		ae.foundAllEqual(from)
		response.Kind = env.MsgSummary
		response.Digest = m.Digest
	default:
		response.Body = ae.roots(from)
	}
	ae.env.Send(from, env.ClassRequest, &response)
}

// compareRoots selects the partitions to repair.
func (ae *AntiEntropy) compareRoots(from ring.NodeID, m *env.Message) {
	shared := ae.shared[from]
	if len(m.Body) != 8*len(shared) {
		ae.env.Counts.Malformed++
		return
	}
	for i, part := range shared {
		at := peerPartition{from, part}
		switch ours := ae.env.Replica.Root(part); {
		case ours == binary.LittleEndian.Uint64(m.Body[8*i:]):
			ae.catchUp.foundEqual(from, part)
		case ours != replica.UnknownRoot && ae.isDue(at, m.Flags) && ae.repairs.add(at):
			ae.differs[at] = ae.env.Now.Since
		}
	}
}

// isDue reports whether a partition that differs should be repaired now. flags are those of the
// peer's roots.
func (ae *AntiEntropy) isDue(at peerPartition, flags uint8) bool {
	e := ae.env
	since, hasDiffered := ae.differs[at]
	if !hasDiffered {
		ae.differs[at] = e.Now.Since
	}

	// The rounds of an older release repair this node too. A stream is needed only as evidence.
	isLegacy := flags&env.FlagStreams == 0
	switch {
	case isLegacy && e.Link(at.peer).Older && !isBeingWritten(e, at.part): // it may have no streams
		return false
	case len(ae.catchUp.awaited[at.part]) > 0 && ae.catchUp.isUnreceived(at):
		return true
	case flags&env.FlagHandoff != 0 || ae.repairs.awaitsHints():
		return false
	case ae.catchUp.isInDoubt(at):
		return true
	case isLegacy || flags&env.FlagRepair != 0 || ae.handoff.isActive(at.peer):
		return false
	}

	// The difference may be a write in flight. A partition that is always busy is repaired too, but
	// less often.
	return hasDiffered &&
		(!isBeingWritten(e, at.part) || e.Now.Since >= since+busyAfter*e.Config.SettleTime)
}

// isBeingWritten reports whether a partition has just changed.
func isBeingWritten(e *env.Env, part ring.Partition) bool {
	quiet := e.Now.WallMillis - e.Replica.LastChange(part)
	return quiet >= 0 && quiet < e.Config.SettleTime.Milliseconds()
}

// followOwners updates the shared partitions after the owners of a partition have changed.
func (ae *AntiEntropy) followOwners(part ring.Partition, was, is []ring.NodeID) {
	for _, id := range slices.Concat(was, is) {
		if id != ae.env.Self && ae.env.Links[id] != nil {
			ae.share(id, part, slices.Contains(is, id) && slices.Contains(is, ae.env.Self))
		}
		delete(ae.differs, peerPartition{id, part})
		ae.repairs.forget(peerPartition{id, part})
	}
	if ae.env.Place.Writes(ae.env.Self, part) && !slices.Contains(ae.unbuilt, part) &&
		!ae.env.Off.Trees && ae.env.Replica.Root(part) == replica.UnknownRoot {
		ae.unbuilt = append(ae.unbuilt, part)
	}
}

// share notes whether this node and another one both own a partition.
func (ae *AntiEntropy) share(id ring.NodeID, part ring.Partition, both bool) {
	at, there := slices.BinarySearch(ae.shared[id], part)
	switch {
	case both && !there:
		ae.shared[id] = slices.Insert(ae.shared[id], at, part)
	case !both && there:
		ae.shared[id] = slices.Delete(ae.shared[id], at, at+1)
	}
}

// IsBuilding reports whether the Merkle trees of some partitions have yet to be built.
func (ae *AntiEntropy) IsBuilding() bool { return len(ae.unbuilt) > 0 }
