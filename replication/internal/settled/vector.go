package settled

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/lsm/budget"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Vector is a read of many keys at a quorum, and its result. It belongs to the node until the
// response, which has no body. The bytes of its keys must not change even then.
type Vector struct {
	Keys [][]byte
	// IsSnapshot makes all values those of one moment, or else the whole read fails. It needs
	// linearizable buckets. Otherwise each key is read on its own, and some may remain unknown.
	IsSnapshot bool
	// MaxBytes limits the values. Beyond it a snapshot fails, and other reads leave keys unknown.
	MaxBytes int
	// OmitsValues discards the values as they arrive.
	OmitsValues bool
	// IsOptimistic makes a snapshot fail with ErrContended instead of deferring writes.
	IsOptimistic bool
	// Hold, unless it is 0, makes a snapshot defer the writes to its keys from the start, for work
	// that is expected to take HoldTime. A Vector with the same keys, the same Hold and EndsHold
	// ends that, and reads nothing.
	Hold     uint64
	HoldTime time.Duration
	EndsHold bool

	Values []Value // for each key; the node reuses the memory of this slice
	Bytes  int     // of the values
	Now    int64   // the time of the read, in Unix milliseconds
	// Reservation, unless it is nil, covers the values until the response has been delivered. A
	// receiver that accounts for them itself may close it sooner.
	Reservation *budget.Account
	// Err is why the read of the key at FailedAt has failed, or why a snapshot has.
	Err      error
	FailedAt int
}

// Value is the state of one key. Outside linearizable buckets it has the most recently written
// value, with the version 1. Revision is not for clients.
type Value struct {
	wire.KeyState
	IsKnown bool

	stamp  uint64
	status status
}

// status says how a key of a vector is read.
type status uint8

const (
	stamped  status = iota // by collections
	unread                 // it has a stamp, but its leader must provide the value
	changing               // by its leader, in each round
)

// vectorOp reads a Vector in rounds. A round has two phases: a collection of the keys that have a
// stamp, and then the reads of the others by their replication mode. Only a snapshot has further
// rounds; see snapshot.go.
type vectorOp struct {
	*Vector
	reader       *Reader
	id           uint64
	from         env.Origin
	deadline     time.Duration
	readDeadline time.Duration // of the reads at the leaders
	txn          *wire.Txn     // the request, if it is a transaction
	isOver       bool
	reserved     int // of Bytes

	round   int
	next    int       // the first key that the collection has not taken
	pending int       // keys in the collection, or reads in flight
	groups  [][]int32 // the keys of each read that has not begun
	sent    int       // the reads that have begun
	window  int       // limits the reads in flight

	snapshot
}

// The sizes of values are unknown until they have been read, so the window grows in steps.
const (
	firstWindow = 16
	maxWindow   = 64
	largeWindow = 2 // if a value is known to be large
)

// ErrTooLarge fails a snapshot whose values exceed Vector.MaxBytes, or can never be reserved.
var ErrTooLarge = fmt.Errorf("%w: the values that it reads exceed the memory for one request; "+
	"read fewer keys, or raise --memory", wire.ErrTxnTooLarge)

// ReadVector serves v, whose keys must be valid.
func (r *Reader) ReadVector(from env.Origin, v *Vector, deadline time.Duration) {
	(&vectorOp{Vector: v, reader: r, from: from, deadline: deadline}).begin(r.env)
}

func (op *vectorOp) begin(e *env.Env) {
	op.Values = slices.Grow(op.Values[:0], len(op.Keys))[:len(op.Keys)]
	clear(op.Values)
	op.Bytes, op.Reservation, op.Err = 0, nil, nil
	op.id = e.NewID()
	op.window = firstWindow
	op.readDeadline = op.deadline - (op.deadline-e.Now.Since)/16
	e.Begin(op.id, op)
	e.WakeAt(op.id, op.deadline)

	isOther := func(key []byte) bool { return e.Config.Policy(key) != version.Linearizable }
	if op.IsSnapshot && slices.ContainsFunc(op.Keys, isOther) {
		op.fail(e, e.NotLinearizable())
		return
	}
	if op.Hold != 0 {
		op.hold = newHold(op.Hold, op.Keys)
	}
	if op.EndsHold {
		op.end(e, []byte{byte(wire.StatusOK)})
		return
	}
	if op.Hold != 0 {
		op.hold.place(e, op.HoldTime)
	}
	op.beginRound(e)
}

func (op *vectorOp) beginRound(e *env.Env) {
	op.round++
	op.roundBegan = e.Now.Since
	op.next = 0
	op.hasMoved = false
	if op.takesTurns() {
		op.beginTurns(e)
		return
	}
	op.collect(e)
}

// collect queues the next keys for a collection, or ends that phase.
func (op *vectorOp) collect(e *env.Env) {
	purpose := forRead
	if op.round > 1 {
		purpose = forStamp
	} else if op.IsSnapshot {
		purpose = forSnapshot
	}

	r := op.reader
	r.queue = slices.Grow(r.queue, min(len(op.Keys)-op.next, maxCollectionKeys))
	for ; op.next < len(op.Keys) && op.pending < maxCollectionKeys; op.next++ {
		if op.Values[op.next].status != changing {
			op.pending++
			r.queue = append(r.queue, item{key: op.Keys[op.next], client: op,
				index: int32(op.next), deadline: op.deadline, purpose: purpose})
		}
	}

	switch {
	case op.pending > 0:
	case op.isCompleteAfterCollection():
		op.succeed(e)
	default:
		op.beginReads(e)
	}
}

func (op *vectorOp) collected(e *env.Env, i int32, f *finding) {
	if op.isOver {
		return
	}

	switch v := &op.Values[i]; {
	case op.round > 1:
		op.compareStamp(v, f)
	case f.isSettled && (op.txn == nil || f.hasRevision()):
		v.stamp = f.stamp
		op.noteInstant(f.instant)
		op.keep(e, v, f.state())
	case f.stamp != 0:
		v.stamp, v.status = f.stamp, unread
		if f.isLarge {
			op.window = largeWindow
		}
	default:
		v.status = changing
	}

	if op.pending--; op.pending == 0 && !op.isOver {
		op.collect(e)
	}
}

// keep stores the state of a key, if there is memory for it. Otherwise a snapshot fails.
func (op *vectorOp) keep(e *env.Env, v *Value, state wire.KeyState) {
	if op.OmitsValues {
		state.Value = nil
	}
	size := op.Bytes + len(state.Value) - len(v.Value)
	missing := size - op.reserved
	isFull := op.Bytes > op.MaxBytes || (op.IsSnapshot && size > op.MaxBytes)
	if !isFull && e.Retain(op.from, missing) {
		if missing > env.SmallBytes { // less needs no reservation yet
			op.reserved = size
		}
		v.KeyState, v.IsKnown = state, true
		op.Bytes = size
		return
	}

	switch {
	case !op.IsSnapshot:
		op.groups = nil
	case isFull || e.ExceedsShare(size):
		op.fail(e, ErrTooLarge)
	default:
		op.fail(e, budget.ErrExhausted)
	}
}

// maxGroupKeys limits a transaction at a leader.
const maxGroupKeys = 1024

// beginReads begins the second phase of a round.
func (op *vectorOp) beginReads(e *env.Env) {
	op.hasChanged = false
	op.changingGroups = 0
	op.groups = op.groupsOf(func(v *Value) bool { return v.status != stamped })
	op.read(e)
}

// groupsOf divides the keys that match among requests. A snapshot has one for each partition.
func (op *vectorOp) groupsOf(matches func(*Value) bool) (groups [][]int32) {
	var last map[ring.Partition]int
	for i := range op.Values {
		if !matches(&op.Values[i]) {
			continue
		}
		if op.IsSnapshot {
			part := ring.PartitionOf(op.Keys[i])
			if at, ok := last[part]; ok && len(groups[at]) < maxGroupKeys {
				groups[at] = append(groups[at], int32(i))
				continue
			}
			if last == nil {
				last = map[ring.Partition]int{}
			}
			last[part] = len(groups)
		}
		groups = append(groups, []int32{int32(i)})
	}
	return groups
}

// read begins the reads that the window allows, or ends the round.
func (op *vectorOp) read(e *env.Env) {
	if op.Bytes > op.MaxBytes {
		op.groups = nil
	}
	for len(op.groups) > 0 && op.pending < op.width() {
		if op.pending > 0 && e.Pending() >= e.Config.MaxPending {
			break
		}
		group := op.groups[0]
		op.groups = op.groups[1:]
		op.pending++
		op.sent++
		op.reader.send(e, op.requestFor(group), op.readDeadline,
			func(response []byte) { op.responded(e, group, response) })
	}

	switch {
	case op.pending > 0:
	case op.isCompleteAfterReads():
		op.succeed(e)
	default:
		op.repeat(e)
	}
}

func (op *vectorOp) requestFor(group []int32) *wire.Op {
	if !op.IsSnapshot {
		return &wire.Op{Kind: wire.KindRead, Key: op.Keys[group[0]], TellExpiry: true}
	}
	t := &wire.Txn{Reads: make([][]byte, len(group)), Hold: op.takesTurns()}
	if t.Hold {
		t.HoldMillis = op.txn.HoldMillis
	}
	for j, i := range group {
		t.Reads[j] = op.Keys[i]
	}
	return wire.NewTransact(t)
}

// send passes a request to the replication mode of its key.
func (r *Reader) send(e *env.Env, request *wire.Op, deadline time.Duration, done func([]byte)) {
	from := env.Origin{Waiter: &env.Waiter{Shard: e.Shard, Done: done}}
	e.Admit(from) // the vector has been admitted, so this only counts the request
	r.Serve(from, request.Encode(), deadline)
}

func (op *vectorOp) responded(e *env.Env, group []int32, response []byte) {
	if op.isOver {
		return
	}
	op.pending--
	states, err := op.decode(response, len(group))
	switch {
	case errors.Is(err, wire.ErrTxnTooLarge) && len(group) > 1:
		op.groups = append(op.groups, group[:len(group)/2], group[len(group)/2:])
	case err != nil && op.round > 2 && e.Now.Since >= op.readDeadline:
		op.fail(e, ErrContended) // the earlier rounds have left it too little time
	case err != nil && op.IsSnapshot:
		op.end(e, response)
	case err != nil:
		op.groups = nil
		if op.Err == nil || int(group[0]) < op.FailedAt {
			op.Err, op.FailedAt = err, int(group[0])
		}
	default:
		op.keepRead(e, group, states)
	}

	if len(response) > wire.MaxMultiBytes/maxWindow {
		op.window = min(op.window, max(4*wire.MaxMultiBytes/len(response), largeWindow))
	} else {
		op.window = min(op.window+1, maxWindow)
	}
	if !op.isOver {
		op.read(e)
	}
}

// decode decodes the response to a request for n keys.
func (op *vectorOp) decode(response []byte, n int) ([]wire.KeyState, error) {
	body, err := wire.DecodeResponse(response)
	if err != nil {
		return nil, err
	}
	if op.IsSnapshot {
		r, err := wire.DecodeTxnResult(body)
		if err == nil && len(r.Reads) != n {
			err = &wire.MessageError{Kind: wire.KindTransact, Reason: "the response lacks keys"}
		}
		return r.Reads, err
	}

	r, err := wire.DecodeOpResponse(body, true) // true: the response is that to a read
	var state wire.KeyState
	if len(r.Values) > 0 && len(r.Expires) > 0 {
		at, _ := wire.VersionOf(r.Context)
		state = wire.KeyState{Value: r.Values[0], Version: cmp.Or(at, 1), Expires: r.Expires[0]}
	}
	return []wire.KeyState{state}, err
}

// keepRead stores the result of a read.
func (op *vectorOp) keepRead(e *env.Env, group []int32, states []wire.KeyState) {
	hasChanging := false
	for j, i := range group {
		v := &op.Values[i]
		if v.status == unread {
			v.status = stamped
		}
		hasChanging = hasChanging || v.status == changing
		if !v.IsKnown || v.Revision != states[j].Revision {
			op.hasChanged = true
			if op.keep(e, v, states[j]); op.isOver {
				return
			}
		}
	}
	op.hasRead = true
	if hasChanging {
		op.changingGroups++
	}
}

// Wake ends the operation at its deadline.
func (op *vectorOp) Wake(e *env.Env) {
	switch {
	case !op.IsSnapshot:
		op.succeed(e)
	case op.round > 2:
		op.fail(e, ErrContended)
	default:
		e.Counts.Unavailable++
		op.fail(e, &wire.UnavailableError{Need: e.Place.N/2 + 1})
	}
}

func (op *vectorOp) succeed(e *env.Env) {
	op.Now = e.Clocks.ExpiryTime()
	if op.txn.WaitsForHold() {
		op.reader.Turns.NoteTurn(e, op.txn)
	}
	if op.txn != nil {
		op.end(e, op.txnResponse(e))
		return
	}
	if op.reserved > 0 {
		op.Reservation = e.Retained(op.from)
	}
	op.end(e, []byte{byte(wire.StatusOK)})
}

func (op *vectorOp) fail(e *env.Env, err error) {
	op.Err = err // the response lacks its details
	op.end(e, wire.AppendOpError(nil, err))
}

func (op *vectorOp) end(e *env.Env, response []byte) {
	op.isOver = true
	e.End(op.id)
	if op.hold.id != 0 && (op.Hold == 0 || op.EndsHold) {
		op.hold.end(e)
	}
	op.Vector = nil // it belongs to the client again
	e.Respond(op.from, response)
}
