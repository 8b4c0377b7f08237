package env

import (
	"math/rand/v2"
	"sync/atomic"
	"time"

	"kvd/lsm/budget"
	"kvd/replication/internal/dynamo/verdict"
	"kvd/replication/internal/linear/attempt"
	"kvd/replication/internal/sender"
	"kvd/replication/ring"
	"kvd/replication/stats"
)

// The logic of a node is divided into shards, which may run concurrently. Each has its own Env. A
// step is one call into a shard, which handles some events, such as messages or timers.
//
//   - The control shard runs gossip, the topology and all background work. It publishes a [View].
//   - A data shard coordinates the client requests for some partitions.
//   - A stateless shard executes the requests of other coordinators on the local replica. It has no
//     operations and no timers, so every goroutine can use its own without a lock.
//
// These are the numbers of the shards. The data shards are 1 to DataShards.
const (
	Control    = 0
	DataShards = 16
	Stateless  = DataShards + 1
	Shards     = DataShards + 2
)

// shardBits is the number of low bits of an ID that hold the number of its shard.
const shardBits = 5

// IDStep is the difference between consecutive IDs of a shard.
const IDStep = 1 << shardBits

// ShardOf returns the data shard of a partition.
func ShardOf(part ring.Partition) uint8 { return 1 + uint8(part%DataShards) }

// ShardOfID returns the shard whose Env.NewID has returned id. An ID that no data shard can have
// returned belongs to the control shard.
func ShardOfID(id uint64) uint8 {
	if shard := uint8(id % (1 << shardBits)); shard <= DataShards {
		return shard
	}
	return Control
}

// shared is the state that all shards of a node access.
type shared struct {
	control       *Env // only for use in a Task of the control shard
	view          atomic.Pointer[View]
	nextRequestAt atomicDuration // earliest time of the next topology request

	anonymousDeadline atomicDuration // latest deadline of a request admitted without authentication
	quarantineEnd     atomicDuration // see Env.Quarantine
	slackEnd          atomicDuration // when Env.Slack will be zero
	backlogEnd        atomicDuration // see Env.NoteBacklog
	controlDue        atomicDuration // see Env.ExpectControlStep

	isReverted atomic.Bool // see Env.IsReverted

	retention retention
	readHolds readHolds
	deletes   sender.Deletes // those that this node has forwarded

	detector         verdict.Detector // belongs to the control shard; see verdict.go
	samples          verdict.Samples  // of the local replica
	syncedAt, hungAt atomicDuration   // see Env.NotePendingWrite

	expiryOrigin atomic.Int64 // Clocks.ExpiryTime at the start of the node

	// See attempts.go.
	tracksInvocations atomic.Bool
	tickets           attempt.Table
	notes             [DataShards]attempt.Store
	results           attempt.Results

	// Every request writes pending, and every step reads view. The padding keeps them in different
	// cache lines.
	_         [64]byte
	pending   atomic.Int64 // client requests in flight
	forwarded atomic.Int64 // requests of peers in flight
	admin     atomic.Int64 // the part of pending that has Origin.IsAdmin
	steps     atomic.Int64 // in flight; see AdmitStep
	longPolls atomic.Int64 // the part of pending that only waits for changes
}

// NewShard returns the environment of another shard of the same node. It reads only what is fixed
// in e, so it may be called concurrently. random is nil for a stateless shard.
func (e *Env) NewShard(shard uint8, counts *stats.Counts, random *rand.Rand) *Env {
	s := &Env{Config: e.initial, Off: e.Off, Self: e.Self, Replica: e.Replica, Counts: counts,
		Shard: shard, shared: e.shared}
	if shard != Stateless {
		s.Ops = make(map[uint64]Operation)
		s.lastID = uint64(s.Config.Incarnation)<<32 | uint64(shard)
	}
	s.Config.Rand = random
	s.Config.Policy = s.policy
	s.Clocks.env = s
	s.Refresh()
	return s
}

// Output collects what the steps of a batch produce. A batch is a set of events that one goroutine
// passes through the shards together; see core.Batch.
type Output struct {
	Effects []Effect
	Tasks   []Task
	// Confirms are the queued Confirm messages of Paxos leaders; see QueuedConfirm. They are sent
	// together when the batch has no inputs left. Reset keeps them.
	Confirms []QueuedConfirm
	// Recycles is set if the caller retains neither the messages of Effects after it has called
	// Reset, nor a storage operation (replica.Work) after its last event.
	Recycles bool
	buffer   []byte            // holds the messages of Effects
	accounts []*budget.Account // of the requests to which Effects respond; see Env.Retain
}

// Task is a function that one shard asks another to call in a later step.
type Task struct {
	Shard uint8
	Run   func()
}

// Post schedules a call of run in a step of a shard other than Stateless. It allocates, so it is
// not meant for every request.
func (o *Output) Post(shard uint8, run func()) { o.Tasks = append(o.Tasks, Task{shard, run}) }

// Reset empties the output, and keeps its memory.
func (o *Output) Reset() {
	for _, a := range o.accounts {
		a.Close()
	}
	o.accounts = nil
	clear(o.Effects)
	clear(o.Tasks)
	o.Effects = o.Effects[:0]
	o.Tasks = o.Tasks[:0]
	o.buffer = o.buffer[:0]
}

const (
	maxBufferedMessage = maxMessageBuffer // includes the pages of a stream
	maxMessageBuffer   = 256 << 10
)

// encode returns the encoding of m.
func (o *Output) encode(m *Message) []byte {
	size := m.MaxBytes()
	if !o.Recycles || size > maxBufferedMessage {
		return m.AppendTo(make([]byte, 0, size))
	}
	if size > cap(o.buffer)-len(o.buffer) { // earlier messages stay in the previous buffer
		o.buffer = make([]byte, 0, min(2*max(cap(o.buffer), size), maxMessageBuffer))
	}
	at := len(o.buffer)
	o.buffer = m.AppendTo(o.buffer)
	return o.buffer[at:len(o.buffer):len(o.buffer)]
}

// adminPending is the number of administrative requests that Config.MaxPending does not reject.
const adminPending = 256

// Admit counts a client request as in flight until Respond, even if it is then rejected. It returns
// false if the node has more than Config.MaxPending of them, unless the request fits in the reserve
// for administration.
func (e *Env) Admit(o Origin) bool {
	hasPlace := e.shared.pending.Add(1) <= int64(e.Config.MaxPending)
	hasReserve := o.IsAdmin && e.shared.admin.Add(1) <= adminPending
	return hasPlace || hasReserve
}

// AdmitStep returns the origin of a step of a transaction across partitions. One request can have a
// thousand steps, so they do not count toward Config.MaxPending.
func (e *Env) AdmitStep(isWrite bool, done func(response []byte)) Origin {
	e.shared.steps.Add(1)
	return Origin{IsWrite: isWrite, Waiter: &Waiter{Shard: e.Shard, Done: done, isStep: true}}
}

// Pending returns the number of client requests in flight in all shards.
func (e *Env) Pending() int { return int(e.shared.pending.Load()) }

// LongPolls returns how many of those requests only wait for changes, and so cause no load.
func (e *Env) LongPolls() int { return int(e.shared.longPolls.Load()) }

// AddLongPolls changes the result of LongPolls.
func (e *Env) AddLongPolls(n int) { e.shared.longPolls.Add(int64(n)) }

// atomicDuration is a time or a duration that several shards access.
type atomicDuration struct{ ns atomic.Int64 }

func (d *atomicDuration) get() time.Duration { return time.Duration(d.ns.Load()) }

// set writes only if the value changes, because a write evicts it from other processors' caches.
func (d *atomicDuration) set(v time.Duration) {
	if d.get() != v {
		d.ns.Store(int64(v))
	}
}

// raise sets the value to v unless it is greater already. Concurrent steps have different times.
func (d *atomicDuration) raise(v time.Duration) {
	for old := d.ns.Load(); old < int64(v) && !d.ns.CompareAndSwap(old, int64(v)); {
		old = d.ns.Load()
	}
}
