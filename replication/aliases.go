package replication

import (
	"time"

	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/member/stats"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// The names in this file are part of this package's API, and are implemented in its internal
// packages.

// Verdict is the liveness state of a member, as seen by this node.
type Verdict = gossip.Verdict

// The liveness states.
const (
	Alive   = gossip.Alive
	Suspect = gossip.Suspect // silent for longer than usual
	Down    = gossip.Down    // confirmed by another member; no requests are sent to it
)

type (
	// DurationHistogram is a histogram of durations whose bucket bounds are powers of two.
	DurationHistogram = stats.DurationHistogram
	// OpMetrics are the statistics of one kind of request since the node was created.
	OpMetrics = stats.OpMetrics
	// RequestTimes is a latency histogram of requests. It subdivides the buckets of [BucketBound].
	RequestTimes = stats.RequestTimes
	// KeyFigures lists the hot keys and large keys among the requests to a node.
	KeyFigures = stats.KeyFigures
	// HotKey is a key that received at least 2% of the requests in the last one to two minutes.
	HotKey = stats.HotKey
	// LargeKey is a key whose value was large when it was last accessed, within the past hour.
	LargeKey = stats.LargeKey
	// KeyText is the JSON form of a key: text if possible, and otherwise base64.
	KeyText = stats.KeyText
)

// DurationBuckets is the number of buckets of a DurationHistogram.
const DurationBuckets = stats.DurationBuckets

// BucketBound returns the upper bound of bucket i: 1 µs, 2 µs, 4 µs and so on to 8.39 s. The last
// bucket has no bound; 0 is returned for it.
func BucketBound(i int) time.Duration { return stats.BucketBound(i) }

type (
	// Store is the ordered map that holds a replica's objects: the storage engine, or a simulated
	// disk in tests. Batches applied before a successful Sync survive a crash. Of later batches, a
	// prefix survives, and each batch is atomic. Implementations must be safe for concurrent use.
	Store = replica.Store
	// StoreIter is a forward iterator. Key and Value are valid until the next call to Next.
	StoreIter = replica.StoreIter
	// EngineStore implements Store on the storage engine.
	EngineStore = replica.EngineStore
	// IdentityError means that a data directory belongs to a different node or cluster than the one
	// being started on it. Nothing was changed.
	IdentityError = replica.IdentityError
	// Work is a storage operation. The core creates it, [Replica.Do] executes it and sets Result,
	// and the caller returns it to the core as an event.
	Work = replica.Work
	// WorkKind is the type of a storage operation that the core requests.
	WorkKind = replica.WorkKind
	// Result is the outcome of a Work.
	Result = replica.Result
)

// The kinds of Work, by their released names.
const (
	WorkUpdate      = replica.WorkUpdate
	WorkMerge       = replica.WorkMerge
	WorkRead        = replica.WorkRead
	WorkHint        = replica.WorkHint
	WorkHintScan    = replica.WorkHintScan
	WorkHintDone    = replica.WorkHintDone
	WorkDigests     = replica.WorkDigests
	WorkObjects     = replica.WorkObjects
	WorkBuild       = replica.WorkBuild
	WorkDeleted     = replica.WorkScanTombstones
	WorkAgreed      = replica.WorkAgreed
	WorkCheck       = replica.WorkCheck
	WorkDrop        = replica.WorkPurgeTombstones
	WorkScan        = replica.WorkScan
	WorkScanDigest  = replica.WorkScanDigest
	WorkIncarnation = replica.WorkIncarnation
	WorkCaughtUp    = replica.WorkCaughtUp
	WorkVote        = replica.WorkVote
	WorkAdopt       = replica.WorkApplyTopology
	WorkHeirs       = replica.WorkRetargetHints
	WorkRelist      = replica.WorkRelist
	WorkFound       = replica.WorkBootstrap
	WorkSums        = replica.WorkHashObjects
	WorkLacking     = replica.WorkReadMissing
	WorkTake        = replica.WorkMergePage
	WorkKeepTree    = replica.WorkKeepTree
	WorkLeave       = replica.WorkDropPartition
	WorkPledge      = replica.WorkStoreFence
	WorkEmpty       = replica.WorkPurgeExpired
	WorkHolding     = replica.WorkCountKeys
	WorkAnswer      = replica.WorkPaxos
	WorkRecords     = replica.WorkRecords
	WorkTakeRecords = replica.WorkTakeRecords
	WorkTakeCopies  = replica.WorkTakeCopies
	WorkDropRecords = replica.WorkDropRecords
	WorkComplete    = replica.WorkStartVoting
)

// HintsMax limits the number of pending hints for one target node. Beyond the limit, a replica
// drops and counts new hints, leaving the repair to anti-entropy. A fallback replica rejects the
// write.
const HintsMax = replica.HintsMax

// ErrHintsFull is returned by a fallback replica that has too many pending hints for the target
// node, or that is itself no longer meant to store data.
var ErrHintsFull = replica.ErrHintsFull

// ObjectKeys returns the range of storage keys that holds a replica's objects. Use it with
// [ObjectKey] to inspect the database of a stopped node.
func ObjectKeys() (lower, upper []byte) { return replica.ObjectKeys() }

// ObjectKey splits a storage key into the partition and the user key. The key aliases k.
func ObjectKey(k []byte) (part ring.Partition, key []byte, ok bool) { return replica.ObjectKey(k) }

// ObjectStub is the lsm.Tier.Stub function for the database of a Cluster.
func ObjectStub(dst, key, value []byte) []byte { return replica.ObjectStub(dst, key, value) }

// Replica stores the objects of a cluster member in a [Store], and executes the [Work] of a [Core].
// Its methods are safe for concurrent use.
type Replica replica.Replica

// Do executes w and makes its result visible. It reports whether the store must be synced before
// the operation that waits for w may continue.
func (r *Replica) Do(w *Work) (sync bool) { return (*replica.Replica)(r).Do(w) }

// TryDo is the non-blocking form of Do, for reads of data in memory and for small writes. For any
// other work it does nothing, and done is false.
func (r *Replica) TryDo(w *Work) (sync, done bool) { return (*replica.Replica)(r).TryDo(w) }

// TryRead returns the object of a key, or the zero Object if there is none. done is false if the
// read would block on disk I/O.
func (r *Replica) TryRead(part ring.Partition, key []byte) (
	o version.Object, done bool, err error,
) {
	return (*replica.Replica)(r).TryRead(part, key)
}

type (
	// Config configures a [Core]. A zero duration selects the default.
	Config = env.Config
	// CoreCounts are the counters of a [Core].
	CoreCounts = env.Counts
	// Instant is a point in time as a node sees it: Since is the monotonic time since the node
	// started, and WallMillis is the wall clock in Unix milliseconds.
	Instant = env.Instant
	// Event is an input of a [Core]. Its slices need to be valid only during the call to Step.
	Event = env.Event
	// EventKind is the type of an Event.
	EventKind = env.EventKind
	// Effect is an action that a [Core] asks its caller to perform. The caller may retain Message,
	// Answer and Work.
	Effect = env.Effect
	// EffectKind is the type of an Effect.
	EffectKind = env.EffectKind
	// Class is the traffic class of a peer message.
	Class = env.Class
	// PeerMessageError reports a peer message that cannot be decoded.
	PeerMessageError = env.MessageError
)

// The kinds of events and effects, and the traffic classes.
const (
	EventTick    = env.EventTick    // time has passed
	EventRequest = env.EventRequest // a client request arrived
	EventMessage = env.EventMessage // a peer message arrived
	EventWork    = env.EventWork    // the store completed Work
	EventLink    = env.EventLink    // a peer connected or disconnected

	EffectSend    = env.EffectSend    // send Message to To
	EffectWork    = env.EffectWork    // execute Work, then report an EventWork
	EffectAnswer  = env.EffectAnswer  // respond to the request Token
	EffectMembers = env.EffectMembers // the other members are now Members

	ClassRequest = env.ClassRequest // a client is waiting for the result
	ClassBulk    = env.ClassBulk    // repair and streaming; lowest priority
	ClassGossip  = env.ClassGossip  // small, may be lost
)
