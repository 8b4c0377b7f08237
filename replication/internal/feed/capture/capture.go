// Package capture records the writes to a hash tag of a linearizable bucket during a short time. A
// hash tag is the part of a key in braces. Keys with the same tag share a partition, and can change
// together in a transaction.
//
// A mirror, which copies a bucket by following its change feed, needs the keys of a tag as of one
// moment. But it reads the changed keys at different moments, and learns of further changes a round
// trip later. For a busy tag, it would therefore never have such a state. So it begins a capture,
// lets its change feed become current, and ends the capture. Each key is then either in the capture
// or has not changed since the feed read it, and together they are the state at the end of the
// capture. No writer waits for this.
//
// Captures are in the memory of the partition leader, or of the standalone node, and are lost when
// the leader's Paxos round ends.
//
// The request is a synced Read with bit 6 of its flags (see docs/reference/protocol.md), of any key
// in the tag's partition that has the prefix. The ID 0, 0 begins a capture, and the ID from that
// response ends it.
//
//	after the key: field prefix, field ( ID, tag )
//	response:      u8 result, ID, ( field key, field value, uvarint version, uvarint expiry )*
//	ID:            uvarint round, uvarint number
//
// The result is 0 for success, 1 if the node does not have the capture or cannot begin one, and 2
// if there were too many writes. A deleted key has the version 0.
package capture

import (
	"bytes"
	"maps"
	"slices"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

const (
	// lifetime ends the captures of clients that have gone.
	lifetime = 30 * time.Second
	// overheadBytes is about the memory of a capture or a write, apart from its keys and values.
	overheadBytes = 128
	// maxPerPartition limits the captures that a write must be compared with.
	maxPerPartition = 64
)

// Recorder holds the captures in progress. It is not safe for concurrent use.
type Recorder struct {
	MaxBytes int // of all captures

	captures map[ring.Partition][]*capture
	bytes    int
	last     uint64        // the number of the latest capture
	sweptAt  time.Duration // when expired captures were last removed
}

type capture struct {
	id          ID
	prefix, tag []byte
	began       time.Duration
	writes      map[string]Write // nil once they have exceeded a limit
	writeBytes  int
}

func (c *capture) ownBytes() int { return overheadBytes + len(c.prefix) + len(c.tag) }

// includes reports whether a key of the partition may belong to the tag. A companion key is an
// internal key that belongs to a client's key, such as a page of a large Redis collection. It does
// not show which tag it belongs to, so all of them are included.
func (c *capture) includes(key []byte) bool {
	return bytes.HasPrefix(key, c.prefix) &&
		(bytes.Equal(ring.Tag(key), c.tag) || ring.IsCompanion(key))
}

// IsActive reports whether Record has anything to do.
func (r *Recorder) IsActive() bool { return len(r.captures) > 0 }

// Record adds a committed write to the captures of its tag. The caller records all writes of a
// transaction before it serves a request. The time now is that of a monotonic clock.
func (r *Recorder) Record(w Write, now time.Duration) {
	r.sweep(now)
	for _, c := range r.captures[ring.PartitionOf(w.Key)] {
		if c.writes == nil || !c.includes(w.Key) {
			continue
		}

		growth := w.size()
		if old, ok := c.writes[string(w.Key)]; ok {
			growth -= old.size()
		}

		if c.writeBytes+growth > wire.MaxTxnBytes || r.bytes+growth > r.MaxBytes {
			// An incomplete capture is useless, so free all its writes. Its end reports TooLarge.
			growth = -c.writeBytes
			c.writes = nil
		} else {
			c.writes[string(w.Key)] = w.clone()
		}
		c.writeBytes += growth
		r.bytes += growth
	}
}

// Serve appends the response to a request with wire.Op.IsCapture. A request with the zero ID begins
// a capture. One with the ID of a capture ends it, and returns its writes. round identifies a
// period in which Record has received every write of the partition.
func (r *Recorder) Serve(dst []byte, op *wire.Op, round uint64, now time.Duration) []byte {
	id, tag, err := decodeRequest(op.Value)
	if err != nil {
		return wire.AppendOpError(dst, err)
	}

	r.sweep(now)
	part := ring.PartitionOf(op.Key)
	if id == (ID{}) {
		r.last++
		return r.begin(part, &capture{id: ID{round, r.last}, prefix: bytes.Clone(op.Lower),
			tag: bytes.Clone(tag), began: now, writes: map[string]Write{}}).appendTo(dst)
	}

	// The user's permission has been checked for the prefix of this request.
	isRequested := func(c *capture) bool { return c.id == id && bytes.Equal(c.prefix, op.Lower) }
	response := Response{Result: Lost}
	if i := slices.IndexFunc(r.captures[part], isRequested); i >= 0 && id.round == round {
		response = r.captures[part][i].response()
	}
	r.remove(part, isRequested)
	return response.appendTo(dst)
}

func (r *Recorder) begin(part ring.Partition, c *capture) Response {
	if r.bytes+c.ownBytes() > r.MaxBytes || len(r.captures[part]) == maxPerPartition {
		return Response{Result: Lost}
	}
	if r.captures == nil {
		r.captures = map[ring.Partition][]*capture{}
	}
	r.captures[part] = append(r.captures[part], c)
	r.bytes += c.ownBytes()
	return Response{ID: c.id}
}

func (c *capture) response() Response {
	if c.writes == nil {
		return Response{Result: TooLarge}
	}
	return Response{Writes: slices.SortedFunc(maps.Values(c.writes), func(a, b Write) int {
		return bytes.Compare(a.Key, b.Key)
	})}
}

// sweep removes the captures that have exceeded their lifetime, at most once a second.
func (r *Recorder) sweep(now time.Duration) {
	if now < r.sweptAt+time.Second {
		return
	}
	r.sweptAt = now
	for part := range r.captures {
		r.remove(part, func(c *capture) bool { return now > c.began+lifetime })
	}
}

func (r *Recorder) remove(part ring.Partition, isOver func(*capture) bool) {
	for _, c := range r.captures[part] {
		if isOver(c) {
			r.bytes -= c.ownBytes() + c.writeBytes
		}
	}
	if rest := slices.DeleteFunc(r.captures[part], isOver); len(rest) > 0 {
		r.captures[part] = rest
	} else {
		delete(r.captures, part)
	}
}
