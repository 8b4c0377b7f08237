package core

import (
	"bytes"
	"math/bits"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/settled"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// input is a decoded event. One of work, message, confirmed, request and task is set.
type input struct {
	work      *replica.Work
	from      ring.NodeID
	message   *env.Message
	confirmed *env.Message // a response to a MsgConfirm, which several shards receive
	request   *clientRequest
	task      func()
}

// clientRequest is a decoded EventRequest.
type clientRequest struct {
	token    uint64
	deadline time.Duration
	raw      []byte
	op       wire.Op         // aliases raw
	err      error           // of decoding
	vector   *settled.Vector // replaces raw; op then has only its first key
	handling Handling
}

// inbox decodes the events of a batch and sorts them by shard, without any lock. The events of one
// shard keep their order. The package comment describes the shards. A step is one run of a shard,
// in which it handles its inputs.
type inbox struct {
	core    *Core
	inputs  [env.Shards][]input
	pending uint32 // one bit for each shard that needs a step
	size    int    // inputs since the last reset

	// The inputs point into these. If append moves one, the earlier pointers remain valid.
	messages []env.Message
	requests []clientRequest

	chunk []byte // see keep

	// See readShardFor.
	readShard uint8
	reads     int
}

// Add queues an event. A Message must remain valid until its shard has run.
func (in *inbox) Add(now env.Instant, e *env.Event) {
	switch e.Kind {
	case env.EventTick:
		in.pending |= 1 << env.Control
		in.addDue(now)
	case env.EventRequest:
		in.AddRequest(e.Token, e.Request, e.Deadline, Ordinary)
	case env.EventMessage:
		in.AddMessage(e.From, e.Message)
	case env.EventWork:
		in.AddWork(e.Work)
	case env.EventLink:
		from := e.From
		up := e.Up
		in.put(env.Control, input{task: func() { in.core.LinkChanged(from, up) }})
	}
}

// addDue requests a step of every shard that has a timer due.
func (in *inbox) addDue(now env.Instant) {
	for number, s := range in.core.Shards {
		if s.wakeAt.Get() <= now.Since {
			in.pending |= 1 << number
		}
	}
}

// AddWork queues the event of w.
func (in *inbox) AddWork(w *replica.Work) { in.put(w.Shard, input{work: w}) }

// Post queues a function that runs within a step of a shard.
func (in *inbox) Post(shard uint8, task func()) { in.put(shard, input{task: task}) }

// AddTasks queues tasks that steps have posted.
func (in *inbox) AddTasks(tasks []env.Task) {
	for _, t := range tasks {
		in.put(t.Shard, input{task: t.Run})
	}
}

// Handling says how a client request is admitted and served.
type Handling uint8

const (
	Ordinary Handling = iota
	// Accepted is for a part of a command that has been admitted. Config.MaxPending does not reject
	// it.
	Accepted
	// OnlySettled refuses a read as overloaded unless its key is settled, and thus small.
	OnlySettled
	// NotSettled is for a read that OnlySettled has refused.
	NotSettled
)

// AddRequest queues a copy of a client request.
func (in *inbox) AddRequest(token uint64, req []byte, deadline time.Duration, h Handling) {
	in.requests = append(in.requests, clientRequest{token: token, deadline: deadline, handling: h})
	r := &in.requests[len(in.requests)-1]
	r.raw = in.keep(req)
	r.op, r.err = wire.DecodeOp(r.raw)
	if r.maySettle() {
		in.put(in.readShardFor(r.op.Key, 1), input{request: r})
		return
	}
	in.put(shardOfOp(&r.op), input{request: r})
}

// AddMessage queues a peer message, which must remain valid until its shard has run.
func (in *inbox) AddMessage(from ring.NodeID, msg []byte) {
	in.messages = append(in.messages, env.Message{})
	m := &in.messages[len(in.messages)-1]
	var err error
	*m, err = env.DecodeMessage(msg)
	if err != nil {
		in.put(env.Control, input{task: func() { in.core.Counts.Malformed++ }})
		return
	}

	in.put(shardOfMessage(m), input{from: from, message: m})
	// Both a partition leader and the recovery of an acceptor, which runs in the control shard,
	// collect promises. Each ignores a promise that is for another round or another proposer.
	if m.Kind == env.MsgPaxos && paxosKind(m) == cas.Promised {
		in.put(env.Control, input{task: func() { in.core.promised(from, m) }})
	}
	if m.Kind == env.MsgConfirm && m.Flags&env.FlagReply != 0 {
		in.addConfirmed(from, m)
	}
}

// addConfirmed queues the response to a MsgConfirm once for each shard that it concerns.
func (in *inbox) addConfirmed(from ring.NodeID, m *env.Message) {
	var isQueued [env.Shards]bool
	for c := range env.Confirms(m.Body) {
		if shard := env.ShardOf(c.Part); !isQueued[shard] {
			isQueued[shard] = true
			in.put(shard, input{from: from, confirmed: m})
		}
	}
}

func (in *inbox) put(shard uint8, x input) {
	in.inputs[shard] = append(in.inputs[shard], x)
	in.pending |= 1 << shard
	in.size++
}

// Pending has one bit for each shard that needs a step.
func (in *inbox) Pending() uint32 { return in.pending }

// Size returns the number of inputs that were queued since the batch was last empty.
func (in *inbox) Size() int { return in.size }

// Discard removes all inputs.
func (in *inbox) Discard() {
	for in.pending != 0 {
		in.done(in.Next())
	}
}

// Next returns the first shard that needs a step. The control shard comes first, because a peer
// sends a new topology ahead of the messages that depend on it.
func (in *inbox) Next() uint8 { return uint8(bits.TrailingZeros32(in.pending)) }

// done removes the inputs of a shard that has run.
func (in *inbox) done(shard uint8) {
	clear(in.inputs[shard])
	in.inputs[shard] = in.inputs[shard][:0]
	in.pending &^= 1 << shard
	if in.pending == 0 {
		clear(in.messages)
		clear(in.requests)
		in.messages = in.messages[:0]
		in.requests = in.requests[:0]
		in.size = 0
		in.reads = 0
	}
}

// requestChunkBytes is small, because one slow request keeps its whole chunk in memory.
const requestChunkBytes = 4 << 10

// keep returns a copy of a request that is never overwritten. Small requests share an allocation.
func (in *inbox) keep(req []byte) []byte {
	if len(req) > requestChunkBytes/8 {
		return bytes.Clone(req)
	}
	if len(req) > cap(in.chunk)-len(in.chunk) {
		in.chunk = make([]byte, 0, requestChunkBytes)
	}
	at := len(in.chunk)
	in.chunk = append(in.chunk, req...)
	return in.chunk[at:len(in.chunk):len(in.chunk)]
}

// shardOfOp returns the shard that serves a request. The control shard rejects malformed ones.
func shardOfOp(op *wire.Op) uint8 {
	switch op.Kind {
	case wire.KindRead, wire.KindWrite, wire.KindBatch, wire.KindChange, wire.KindExplain,
		wire.KindTransact, wire.KindInvoke:
		return env.ShardOf(ring.PartitionOf(op.Key))
	case wire.KindPage:
		return env.ShardOf(op.Part)
	}
	return env.Control
}

// shardOfMessage returns the shard that handles a peer message.
func shardOfMessage(m *env.Message) uint8 {
	switch m.Kind {
	case env.MsgWrite, env.MsgRead, env.MsgScan, env.MsgScanDigest, env.MsgScanSpan,
		env.MsgConfirm, env.MsgPing, env.MsgStamps, env.MsgTouches:
		return env.Stateless
	case env.MsgWriteAck, env.MsgReadAck, env.MsgPage, env.MsgPageDigest, env.MsgForwarded,
		env.MsgStamped:
		return env.ShardOfID(m.ID)
	case env.MsgHold: // any data shard keeps the order of the messages of one hold
		return env.ShardOf(ring.Partition(m.ID % ring.Partitions))
	case env.MsgSearch, env.MsgCompleteCommit:
		return env.ShardOf(m.Part)
	case env.MsgForward:
		op, _ := wire.DecodeOp(m.Body)
		return shardOfOp(&op)
	case env.MsgPaxos:
		// Responses go to the data shard, which has the partition's leader. So does a request for a
		// promise, because it may end the round of the leader that this shard knows. The other
		// requests need only the acceptor.
		if kind := paxosKind(m); kind.IsResponse() || kind == cas.Promise {
			return env.ShardOf(m.Part)
		}
		return env.Stateless
	}

	// A replication mode numbers its own message kinds from FirstModeKind, and each of those
	// messages concerns one key; see mode.go in package env.
	if m.Kind >= env.FirstModeKind {
		return env.ShardOf(ring.PartitionOf(m.Key))
	}
	return env.Control
}

// paxosKind returns the kind of the cas.Message in a MsgPaxos, without decoding it.
func paxosKind(m *env.Message) cas.Kind {
	if len(m.Body) == 0 {
		return 0
	}
	return cas.Kind(m.Body[0])
}
