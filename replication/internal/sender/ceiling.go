package sender

import (
	"encoding/binary"
	"sync/atomic"
	"time"

	"kvd/replication/fields"
	"kvd/replication/wire"
)

// This file makes it safe to repeat a write in a siblings or last-write-wins (lww) bucket. Each
// attempt has a ceiling, an upper bound on its timestamp, and each repeat has a floor, which puts
// its timestamp above those of the abandoned attempts; see the package comment.
//
// For example, the sender estimates that the node's clock shows 5000 ms, and adds a margin of 100
// ms, so the first attempt has the ceiling 5100. If no response arrives, the sender waits until
// those 100 ms have passed, and sends a repeat with the floor 5100 and a margin of 200 ms.

const (
	// baseMargin equals the silence after which a node counts as failed, so that the first repeat
	// of a small write has no further wait.
	baseMargin = 100 * time.Millisecond
	// marginPerByte lets a large write cross a link of 8 Mbit/s.
	marginPerByte = time.Microsecond
	// maxDoublings limits the margin to 6.4 s.
	maxDoublings = 6
	// MaxLateness is how far a coordinator's clock may have passed the ceiling. Up to then, the
	// attempt gets the ceiling as its timestamp, so that a queue causes no refusals. Beyond that,
	// the sender's estimate may be wrong.
	MaxLateness = time.Second
)

// Write holds the ceiling and the floor of a write in a siblings or lww bucket. Each repeat doubles
// the margin, so a write is sent at most eight times in ten seconds.
type Write struct {
	floor, ceiling uint64        // in Unix milliseconds
	needed         uint64        // the highest Refusal.Needed so far
	doublings      uint8         // of baseMargin
	isShared       bool          // the last attempt was part of a multi-key request
	sent, margin   time.Duration // of the last attempt
	firstSent      time.Duration // of the first attempt that may have been applied
	firstClock     *Clock        // of the node that got that attempt
	deleted        uint64        // the timestamp that Deletes had for the key at firstSent
	applied        uint64        // the timestamp of the first attempt, if it is known; see Resume
}

// Prepare sets the floor and the ceiling of op for the next attempt, which goes to a node with the
// given clock. sharedBytes is Target.SharedBytes.
func (w *Write) Prepare(op *wire.Op, sharedBytes int, clock *Clock, now time.Duration) {
	size := ValueBytes(op) + sharedBytes
	w.isShared = sharedBytes > 0
	w.sent = now
	if !w.isInDoubt() {
		w.firstSent = now
		w.firstClock = clock
	}
	w.margin = baseMargin<<w.doublings + time.Duration(size)*marginPerByte
	w.ceiling = max(clock.at(now), w.floor, w.needed) + uint64(w.margin.Milliseconds())
	op.Floor = w.floor
	op.Ceiling = w.ceiling
}

// FirstSent returns wire.Op.FirstSent for the next attempt, which goes to a node with the given
// clock. It is computed anew each time, because a refusal may have corrected the estimate. A delete
// can follow the first attempt within a millisecond, so the result errs on the early side.
func (w *Write) FirstSent(clock *Clock) uint64 {
	if !w.isInDoubt() {
		return 0
	}
	if w.applied != 0 {
		return w.applied
	}
	millis := min(w.firstClock.before(w.firstSent), clock.before(w.firstSent), w.floor)
	return max(millis<<16, w.deleted, 1)
}

// ValueBytes returns the size of the values that op writes.
func ValueBytes(op *wire.Op) int {
	size := len(op.Value)
	for i := range op.Others {
		size += len(op.Others[i].Value)
	}
	return size
}

// RepeatAt returns the earliest time at which an attempt without a response is repeated. Before
// that, the repeat would get a timestamp in the future.
func (w *Write) RepeatAt() time.Duration { return w.sent + w.margin }

// Pause returns how long the sender must wait before the next attempt. Only an abandoned attempt,
// whose ceiling has become the floor, requires a wait.
func (w *Write) Pause(now time.Duration) time.Duration {
	if w.floor != w.ceiling {
		return 0
	}
	return max(w.RepeatAt()-now, 0)
}

// Abandon records that the last attempt may have been applied, or may still be.
func (w *Write) Abandon() {
	w.floor = w.ceiling
	w.doublings = min(w.doublings+1, maxDoublings)
}

// Resume makes a new call the repeat of a write that the sender has applied with a timestamp.
func (c *Call) Resume(stamp uint64) { c.write = Write{floor: stamp>>16 + 1, applied: stamp} }

// isInDoubt reports whether an attempt has been abandoned. Any error is then an unknown outcome.
func (w *Write) isInDoubt() bool { return w.floor > 0 }

// Handle takes the response to the last attempt. It returns the response that the write would have
// had without a ceiling, or false if another attempt is needed after the Pause.
func (w *Write) Handle(response []byte, clock *Clock, now time.Duration) ([]byte, bool) {
	if rest, began, ok := splitClock(response); ok {
		clock.observe(began, w.sent, now, w.isShared)
		return rest, true
	}
	r, isRefusal := decodeRefusal(response)
	if !isRefusal {
		return response, true
	}
	clock.observe(uint64(r.WallMillis), w.sent, now, w.isShared)
	w.needed = max(w.needed, r.Needed)
	if r.MayBeApplied {
		w.floor = w.ceiling
	}
	w.doublings = min(w.doublings+1, maxDoublings)
	return nil, false
}

const clockBytes = 8

// AppendClock completes the successful response to an attempt. wallMillis is the time at which the
// coordinator began it.
func AppendClock(response []byte, wallMillis int64) []byte {
	return binary.LittleEndian.AppendUint64(response, uint64(wallMillis))
}

// splitClock reverses AppendClock. It returns false unless the response is a success.
func splitClock(response []byte) (rest []byte, wallMillis uint64, ok bool) {
	end := len(response) - clockBytes
	if end <= 0 || response[0] != byte(wire.StatusOK) {
		return nil, 0, false
	}
	return response[:end], binary.LittleEndian.Uint64(response[end:]), true
}

// Refusal is the response to an attempt that cannot be completed below its ceiling:
//
//	status | may be applied u8 | needed uvarint | wall clock uvarint
type Refusal struct {
	MayBeApplied bool   // the sender must abandon the attempt
	Needed       uint64 // the next ceiling must exceed it; in Unix milliseconds
	WallMillis   int64  // of the responding node
}

const status = 32 // wire value; it continues the list of wire.Status

// Encode returns the response.
func (r Refusal) Encode() []byte {
	response := []byte{status, 0}
	if r.MayBeApplied {
		response[1] = 1
	}
	return binary.AppendUvarint(binary.AppendUvarint(response, r.Needed), uint64(r.WallMillis))
}

// IsRefusal reports whether a response has the status of a Refusal.
func IsRefusal(response []byte) bool { return len(response) > 0 && response[0] == status }

func decodeRefusal(response []byte) (Refusal, bool) {
	d := fields.Decoder{Rest: response}
	d.Byte()
	r := Refusal{d.Byte() != 0, d.Uvarint(), int64(d.Uvarint())}
	return r, IsRefusal(response) && d.Reason == "" && len(d.Rest) == 0
}

// Clock estimates what a node's wall clock shows when a request that is sent now arrives. That
// includes the delay of the network and of queues. It is safe for concurrent use: a sample that is
// lost to a concurrent update only makes the estimate less precise.
type Clock struct {
	offset atomic.Int64 // from the sender's monotonic clock, in milliseconds; 0 if unknown
	least  atomic.Int64 // likewise, but for the request that has had the least delay
}

// Assume sets the estimate to a guess if there is none.
func (c *Clock) Assume(wallMillis int64, now time.Duration) {
	if c.offset.Load() == 0 {
		c.offset.Store(wallMillis - now.Milliseconds())
		c.least.Store(wallMillis - now.Milliseconds())
	}
}

func (c *Clock) at(now time.Duration) uint64 {
	return uint64(max(now.Milliseconds()+c.offset.Load(), 0))
}

// before is like at, but for a request that meets no queue. It allows for rounding.
func (c *Clock) before(now time.Duration) uint64 {
	return uint64(max(now.Milliseconds()+c.least.Load()-1, 0))
}

// observe takes a reading from between sent and now. The estimate falls at once and rises slowly,
// so that one delayed request does not put later ceilings into the future. The many readings of a
// multi-key request would defeat that, so they only correct an estimate that is certainly wrong.
func (c *Clock) observe(wallMillis uint64, sent, now time.Duration, isShared bool) {
	old := c.offset.Load()
	// The node read its clock at some time between sent and now, which bounds the offset.
	lowest := int64(wallMillis) - now.Milliseconds()
	highest := int64(wallMillis) - sent.Milliseconds()
	next := old
	if !isShared {
		next += (highest - old) / 8
	}
	next = min(max(next, lowest), highest)
	if next != old {
		c.offset.Store(next)
	}
	if least := c.least.Load(); least < lowest || least > highest {
		c.least.Store(min(max(least, lowest), highest))
	}
}
