package settled

import (
	"encoding/binary"
	"slices"
	"time"

	"kvd/replication/fields"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

// hold is an env.ReadHold on all members, any of which may coordinate a transaction that writes the
// keys. A MsgHold has no response. If it is lost, the snapshot needs another round, which sends it
// again.
//
//	body: milliseconds uvarint | ( difference from the previous leaf uvarint )*
type hold struct {
	id       uint64 // 0 before it is placed
	leaves   []uint32
	length   time.Duration // when it was last placed
	renewals int
}

const (
	// minHoldTime is also the longest wait of a write beside quick snapshots, or after the failure
	// of their node.
	minHoldTime = 200 * time.Millisecond
	maxHoldTime = 5 * time.Second
	// holdMargin is how many times as long as its last attempt a snapshot may hold its keys.
	holdMargin = 4
	// usualRounds is more than it takes until the writes that were in flight are done.
	usualRounds = 4
)

func newHold(id uint64, keys [][]byte) hold {
	h := hold{id: id, leaves: make([]uint32, len(keys))}
	for i, key := range keys {
		h.leaves[i] = env.HeldLeaf(key)
	}
	slices.Sort(h.leaves)
	h.leaves = slices.Compact(h.leaves)
	return h
}

// place begins or renews the hold, for an attempt that is expected to take the given time. A hold
// that does not suffice grows, because the writes that have waited for its length pass it.
func (h *hold) place(e *env.Env, expected time.Duration) {
	if h.renewals++; h.renewals%usualRounds == 0 {
		h.length *= 2
	}
	h.length = min(max(h.length, holdMargin*expected, minHoldTime), maxHoldTime)
	h.send(e, env.ReadHold{ID: h.id, Leaves: h.leaves, Length: h.length})
}

func (h *hold) end(e *env.Env) { h.send(e, env.ReadHold{ID: h.id}) }

func (h *hold) send(e *env.Env, placed env.ReadHold) {
	m := env.Message{Kind: env.MsgHold, ID: h.id, Body: appendHold(nil, &placed)}
	for i := range e.Place.Members {
		if id := e.Place.Members[i].ID; id == e.Self {
			e.PlaceReadHold(&placed)
		} else if e.Reachable(id) {
			e.Send(id, env.ClassRequest, &m)
		}
	}
}

func appendHold(dst []byte, h *env.ReadHold) []byte {
	dst = binary.AppendUvarint(dst, uint64(h.Length.Milliseconds()))
	previous := uint32(0)
	for _, leaf := range h.Leaves {
		dst = binary.AppendUvarint(dst, uint64(leaf-previous))
		previous = leaf
	}
	return dst
}

func decodeHold(body []byte) (h env.ReadHold, ok bool) {
	const allLeaves = ring.Partitions * ring.Leaves
	d := fields.Decoder{Rest: body}
	millis := min(d.Uvarint(), uint64(maxHoldTime.Milliseconds()))
	h.Length = time.Duration(millis) * time.Millisecond
	for leaf := uint64(0); len(d.Rest) > 0 && d.Reason == ""; {
		leaf += min(d.Uvarint(), allLeaves)
		if leaf >= allLeaves || len(h.Leaves) == allLeaves {
			return env.ReadHold{}, false
		}
		h.Leaves = append(h.Leaves, uint32(leaf))
	}
	return h, d.Reason == ""
}

// peerHolds handles a MsgHold.
func (r *Reader) peerHolds(_ ring.NodeID, m *env.Message) {
	h, ok := decodeHold(m.Body)
	if !ok {
		r.env.Counts.Malformed++
		return
	}
	h.ID = m.ID
	r.env.PlaceReadHold(&h)
}
