// Package repair keeps the replicas of a partition complete and small, in the background. It
// implements hinted handoff ([Handoff]), anti-entropy ([AntiEntropy]), catching up after a disk
// loss ([CatchUp]), partition streaming ([Streams]), the data transfers of rebalancing ([Incoming],
// [Cleanup]), tombstone garbage collection ([TombstoneGC]) and the purging of expired values
// ([Expiry]). Each of these types owns its state; [Services] connects them.
//
// # Hinted handoff
//
// A hint contains only the key, so a key that was written many times during an outage is sent once.
// When a target has been unreachable for three hours, replicas stop creating hints for it, but
// fallback replicas continue. At the limit of hints for one target, a replica drops further hints,
// whereas a fallback replica rejects the write and the coordinator tries the next one.
//
// # Anti-entropy
//
// About once per second, a node compares its Merkle trees with those of one peer. They compare one
// hash over all shared partitions, then the roots, then the 256 leaves of each differing tree, and
// finally the digests of the keys. A partition that changed in the last two seconds is skipped,
// because the difference is probably a write in flight. A continuously written partition is still
// compared, but less often.
//
// After an outage, matching trees confirm that the node's copy of a partition is complete; see
// [Verification]. The trees of a continuously written partition may never match, so the node
// instead streams the objects that it lacks, and then the Paxos records.
//
// # Tombstones
//
// A tombstone is purged when two checks, ten minutes apart, find that all nodes have been up for
// ten minutes, every replica has the tombstone, the partition is not moving, and no node has a hint
// for the partition. For a cache bucket, both periods are 75 seconds.
package repair

import (
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/ring"
)

// Reports exchanges the progress of rebalancing with the other members. See topology.Reports.
type Reports interface {
	NoteStreamed(part ring.Partition, source ring.NodeID)
	NoteFailed(part ring.Partition, faulty ring.NodeID)
	NoteDropped(part ring.Partition)
	HasStreamed(part ring.Partition, source ring.NodeID) bool
	HasProgress(part ring.Partition) bool
	PulledFromHere(part ring.Partition) func(ring.NodeID) bool
	HasTier(id ring.NodeID) bool
	AllSupport(level uint64) bool
	Send(to ring.NodeID)
}

// Linear moves, repairs and expires the keys of linearizable buckets. See linear.Mode.
type Linear interface {
	TransferRecords(from ring.NodeID, part ring.Partition, ended func(hasAll bool))
	RepairRecords(from ring.NodeID, part ring.Partition, ended func(hasAll bool))
	ExpireKey(part ring.Partition, key []byte)
	IsExpiring(part ring.Partition, key []byte) bool
}

// Services holds the repair subsystems of a node. It must not be copied after Init.
type Services struct {
	env *env.Env

	Handoff      Handoff
	AntiEntropy  AntiEntropy
	Backoff      Backoff
	CatchUp      CatchUp
	Verification Verification
	Streams      Streams
	Incoming     Incoming
	Cleanup      Cleanup
	TombstoneGC  TombstoneGC
	Expiry       Expiry

	nextRateCheck time.Duration
}

// Init connects and starts the subsystems.
func (s *Services) Init(e *env.Env, r Reports, l Linear) {
	s.env = e
	s.Handoff = Handoff{env: e, backoff: &s.Backoff, targets: make(map[ring.NodeID]*targetHandoff)}
	s.AntiEntropy = AntiEntropy{env: e, handoff: &s.Handoff, backoff: &s.Backoff,
		catchUp: &s.CatchUp}
	s.Backoff = Backoff{env: e, of: make(map[ring.NodeID]*repairBackoff)}
	s.CatchUp = CatchUp{env: e, antiEntropy: &s.AntiEntropy, reports: r, backoff: &s.Backoff,
		streams: &s.Streams, verification: &s.Verification}
	s.Verification = Verification{env: e, antiEntropy: &s.AntiEntropy, linear: l,
		unverified: awaitedReplicas{}, lostContact: make(map[ring.NodeID]uint32)}
	s.Streams = Streams{env: e, incoming: &s.Incoming, reports: r}
	s.Incoming = Incoming{env: e, streams: &s.Streams, linear: l, reports: r}
	s.Cleanup = Cleanup{env: e, reports: r}
	s.TombstoneGC = TombstoneGC{env: e}
	s.Expiry = Expiry{env: e, linear: l, next: sweepPhase(e.Self)}
	s.AntiEntropy.start()
	s.CatchUp.start()
	s.Verification.resetAll()
	s.Handoff.initRetarget()
}

// Routes returns the messages and the Work results that the subsystems handle.
func (s *Services) Routes() env.Routes {
	ae, gc, st := &s.AntiEntropy, &s.TombstoneGC, &s.Streams
	return env.Routes{
		Messages: env.MessageHandlers{
			env.MsgSummary: ae.message, env.MsgRoots: ae.message, env.MsgLeaves: ae.message,
			env.MsgDigests: ae.message, env.MsgWant: ae.message,
			env.MsgCollect: gc.message, env.MsgCollected: gc.message, env.MsgPurge: gc.message,
			env.MsgPull: st.peerPull, env.MsgPulled: st.pulled, env.MsgPulledCold: st.pulled,
		},
		Work: env.WorkHandlers{
			env.ForHandoff: s.Handoff.workDone, env.ForRetarget: s.Handoff.hintsRetargeted,
			env.ForSync: ae.workDone, env.ForCollect: gc.workDone, env.ForRelist: gc.relisted,
			env.ForPull: st.workDone, env.ForLeaving: s.Cleanup.pageDeleted,
			env.ForExpiry: s.Expiry.sweepStepDone,
		},
	}
}

// Tick runs the periodic tasks, except that of Expiry, which follows the clock comparison.
func (s *Services) Tick() {
	s.Handoff.tickRetarget()
	s.Handoff.tick()
	s.AntiEntropy.tick()
	s.followRateSettings()
	s.Verification.tick()
	s.CatchUp.tickBusy()
	s.Incoming.tick()
	s.Cleanup.tick()
	s.TombstoneGC.tick()
}

// NextWake returns the latest time at which a subsystem needs a tick.
func (s *Services) NextWake() time.Duration {
	return min(s.AntiEntropy.next, s.TombstoneGC.next, s.Incoming.next, s.Cleanup.next,
		s.Expiry.nextWake())
}

// LinkDown records that the connection to a peer has ended.
func (s *Services) LinkDown(id ring.NodeID) {
	s.CatchUp.env.Link(id).ReleaseStale = true // it may return with another version
	s.Verification.noteLostContact(id)
	s.TombstoneGC.resetAllUp()
}

// MembersChanged deletes the state of removed members.
func (s *Services) MembersChanged(removed []ring.NodeID, anyAdded bool) {
	for _, id := range removed {
		delete(s.AntiEntropy.shared, id)
		delete(s.AntiEntropy.nextLowSpaceRound, id)
		delete(s.Backoff.of, id)
		delete(s.Verification.lostContact, id)
	}
	if anyAdded {
		s.TombstoneGC.resetAllUp()
	}
}

// OwnersChanged updates the state of a partition whose owners have changed from was to is. After
// the last such partition of a topology, the caller must call PlacementApplied.
func (s *Services) OwnersChanged(part ring.Partition, was, is []ring.NodeID) {
	s.Handoff.toRetarget = append(s.Handoff.toRetarget, part)
	s.AntiEntropy.followOwners(part, was, is)
	s.CatchUp.followOwners(part, was, is)
	if is[0] == s.env.Self && was[0] != s.env.Self {
		s.env.Replica.ExpectReindex(part)
		s.TombstoneGC.relist(part)
	}
}

// PlacementApplied completes a series of calls to OwnersChanged.
func (s *Services) PlacementApplied() {
	if ae := &s.AntiEntropy; !ae.building() || ae.round.peer != "" {
		ae.round = nil // it may cover partitions that are no longer shared
	}
	s.env.Replica.SetCatchingUp(len(s.CatchUp.awaited) > 0)
}
