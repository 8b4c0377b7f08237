package topology

import (
	"encoding/binary"
	"slices"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

const (
	// historyPause is the least time between two writes of the history and the sightings.
	historyPause = time.Second
	// maxSightings limits the disks of one peer that are remembered. An image can be that of an
	// earlier disk, as when a node is reverted to the same snapshot twice.
	maxSightings = 4
)

// Histories detects that this node's disk has been reverted to a snapshot.
//
// Each disk has a history of positions; see replica.History. A node stores a new position when it
// first reaches a peer after a start, and once in each historyPause in which it has written. It
// then announces the position (historygossip.go), and each peer stores it as a sighting. When two
// nodes connect, each tells the other its sightings of it, before the connection delivers any
// message. A node whose history lacks one of them has been reverted, and isolates itself; see
// revert.go.
//
// A position is announced only when it is durable, so no crash can remove it from the history, and
// no clock takes part in the comparison. A start after a revert jumps over the lost positions, so
// further starts and writes do not hide them.
type Histories struct {
	env *env.Env

	own        replica.History // it is durable
	hasJumped  bool            // own has a position of this start
	changes    uint64          // countChanges before the latest position was stored
	advancedAt time.Duration   // when it was
	sightings  []replica.Sighting
	hasUnsaved bool // sightings has changed since its last write began
	write      pacedWrite

	spreadUntil map[uint64]time.Duration // by disk, until when its sighting is passed on
	notes       []byte                   // memory for gossipNotes

	revert revert
}

// pacedWrite allows one write of a record at a time, and one in each historyPause.
type pacedWrite struct {
	isRunning bool
	next      time.Duration
}

// due returns when a write should begin.
func (w *pacedWrite) due(isNeeded bool) time.Duration {
	if !isNeeded || w.isRunning {
		return env.Never
	}
	return w.next
}

// begin returns the continuation of a write, which calls done.
func (w *pacedWrite) begin(now time.Duration, done func(error)) func(error) {
	*w = pacedWrite{isRunning: true, next: now + historyPause}
	return func(err error) {
		w.isRunning = false
		done(err)
	}
}

func (h *Histories) init(e *env.Env) {
	past := e.Replica.Past()
	*h = Histories{env: e, own: past.History, sightings: slices.Clone(past.Sightings)}
	if past.Revert.IsFound {
		h.Isolate()
	}
	h.spreadUntil = make(map[uint64]time.Duration)
}

// SightingsOf returns what this node must tell a peer that connects.
func (h *Histories) SightingsOf(id ring.NodeID) []replica.Sighting {
	number := id.Number()
	return slices.DeleteFunc(slices.Clone(h.sightings),
		func(s replica.Sighting) bool { return s.Node != number })
}

// ShowsRevert reports whether a peer's sightings of this node show that its disk was reverted.
func (h *Histories) ShowsRevert(theirs []replica.Sighting) bool {
	return slices.ContainsFunc(theirs, func(s replica.Sighting) bool {
		return s.Disk == h.env.Config.Disk && !h.own.Has(s.Position)
	})
}

// countChanges returns a number that increases when the disk gains what a revert would lose.
func (h *Histories) countChanges() uint64 {
	return h.env.Replica.ObjectsWritten() + h.env.Known.Version
}

// needsPosition reports whether a new position should be stored. A start that reaches no peer adds
// no jump, so a node that keeps failing does not push the earlier ones out of its history.
func (h *Histories) needsPosition() bool {
	e := h.env
	isPossible := ring.HasNewFeatures(e.Level()) && e.Config.Disk != 0 && !e.IsReverted()
	hasPeer := e.Standings[env.Accepting] > 0
	return isPossible && hasPeer && (!h.hasJumped || h.changes != h.countChanges())
}

func (h *Histories) writeDue() time.Duration {
	return h.write.due(h.hasUnsaved || h.needsPosition())
}

func (h *Histories) nextWake() time.Duration { return min(h.writeDue(), h.revertWake()) }

func (h *Histories) tick() {
	if h.env.Now.Since >= h.writeDue() {
		h.store()
	}
	h.tickRevert()
}

// store writes the next position and the sightings, as far as they are needed, with one sync.
func (h *Histories) store() {
	var jobs []*replica.Work
	if h.needsPosition() {
		jobs = append(jobs, h.advance())
	}
	if h.hasUnsaved {
		h.hasUnsaved = false
		jobs = append(jobs, replica.StoreSightings(h.sightings, func(err error) {
			h.hasUnsaved = h.hasUnsaved || err != nil
		}))
	}
	h.env.Do(replica.JoinJobs(jobs, h.write.begin(h.env.Now.Since, func(error) {})))
}

// advance returns the job that stores the next position, and then announces it.
func (h *Histories) advance() *replica.Work {
	e := h.env
	next := h.own
	if h.hasJumped {
		next.Position++
	} else {
		// A start after a revert repeats a lost incarnation if the clock is set back too. The
		// random part keeps it from repeating the positions.
		next = next.JumpTo(uint64(e.Config.Incarnation)<<32 | uint64(e.Config.Rand.Int32()))
	}

	changes := h.countChanges()
	return replica.StoreHistory(next, func(err error) {
		if err != nil {
			return
		}
		h.own = next
		h.changes = changes
		peers := h.peersToTell()
		h.hasJumped = true
		h.advancedAt = e.Now.Since
		for _, id := range peers {
			h.Announce(id)
		}
	})
}

// Announce sends the latest position to a peer, if that is connected.
func (h *Histories) Announce(to ring.NodeID) {
	if l := h.env.Links[to]; l != nil && l.Up && h.hasJumped && !h.env.IsReverted() {
		h.send(to, historyMessage{stepAnnounce, h.env.Config.Disk, h.own.Position})
	}
}

// sight records a position of a peer.
func (h *Histories) sight(id ring.NodeID, disk, position uint64) {
	seen := replica.Sighting{Node: id.Number(), Disk: disk, Position: position}
	isSameDisk := func(s replica.Sighting) bool { return s.Node == seen.Node && s.Disk == disk }
	var before uint64
	if i := slices.IndexFunc(h.sightings, isSameDisk); i >= 0 {
		before = h.sightings[i].Position
	}
	if position <= before {
		return
	}

	h.sightings = append(slices.DeleteFunc(h.sightings, isSameDisk), seen)
	if all := h.SightingsOf(id); len(all) > maxSightings {
		h.sightings = slices.DeleteFunc(h.sightings,
			func(s replica.Sighting) bool { return s == all[0] })
	}
	h.hasUnsaved = true
	if isNewStart := startOf(position) != startOf(before); isNewStart {
		h.write.next = 0
	} else {
		h.spread(disk)
	}
}

// forget deletes the sightings of a removed member.
func (h *Histories) forget(id ring.NodeID) {
	h.sightings = slices.DeleteFunc(h.sightings,
		func(s replica.Sighting) bool { return s.Node == id.Number() })
}

// historyMessage is the body of a MsgHistory, whose ID is the version of the sender's topology:
//
//	step u8 | disk u64 | position u64
//
// Numbers are little endian, and are zero except in stepAnnounce.
type historyMessage struct {
	step           uint8
	disk, position uint64
}

// The steps of a historyMessage. Wire values.
const (
	stepAnnounce   = 1 // the sender's disk has stored a position
	stepQuery      = 2 // a reverted node asks whether the receiver's disk is intact
	stepIntact     = 3 // the response of a disk that has all its data
	stepIncomplete = 4 // that of a new, restored or reverted disk
)

func (m historyMessage) encode() []byte {
	b := binary.LittleEndian.AppendUint64([]byte{m.step}, m.disk)
	return binary.LittleEndian.AppendUint64(b, m.position)
}

func (h *Histories) send(to ring.NodeID, m historyMessage) {
	h.env.Send(to, env.ClassRequest, &env.Message{Kind: env.MsgHistory, ID: h.env.Known.Version,
		Body: m.encode()})
}

func decodeHistoryMessage(b []byte) (m historyMessage, isValid bool) {
	d := wire.Decode(b)
	m = historyMessage{step: d.Byte(), disk: d.Fixed64(), position: d.Fixed64()}
	isKnownStep := m.step >= stepAnnounce && m.step <= stepIncomplete
	return m, d.Reason == "" && len(d.Rest) == 0 && isKnownStep
}

func (h *Histories) message(from ring.NodeID, message *env.Message) {
	switch m, isValid := decodeHistoryMessage(message.Body); {
	case !isValid:
		h.env.Counts.Malformed++
	case m.step == stepAnnounce:
		h.sight(from, m.disk, m.position)
	case m.step == stepQuery:
		h.describeDisk(from)
	default:
		h.diskDescribed(from, m.step == stepIntact, message.ID)
	}
}
