package topology

import (
	"encoding/binary"
	"maps"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A node announces only the first position of each start to all its peers; see Histories. The later
// ones spread by gossip. The notes of a MsgGossip have the position of its sender, and those of
// other nodes that the sender has learned recently:
//
//	( low half of the disk ID u32 | position u64 )*
//
// Numbers are little endian. An entry is too short to name a disk by itself. It only raises the
// sighting that has the same half of an ID and a position of the same start.

// spreadRounds is for how many gossip intervals a node passes on a position. A node takes part in
// about four exchanges in each, so that a position is very unlikely to miss a running member.
const spreadRounds = 3

// startOf returns the incarnation with which the start that has stored a position began.
func startOf(position uint64) uint32 { return uint32(position >> 32) }

// appendPosition appends an entry to the notes of a gossip message.
func appendPosition(notes []byte, disk, position uint64) []byte {
	notes = binary.LittleEndian.AppendUint32(notes, uint32(disk))
	return binary.LittleEndian.AppendUint64(notes, position)
}

// gossipNotes returns the notes for a gossip message, which are valid until the next call.
func (h *Histories) gossipNotes() []byte {
	e := h.env
	h.notes = h.notes[:0]
	if !ring.HasNewFeatures(e.Level()) { // version 1.2 rejects notes
		return nil
	}

	if h.hasJumped {
		h.notes = appendPosition(h.notes, e.Config.Disk, h.own.Position)
	}
	maps.DeleteFunc(h.spreadUntil, func(_ uint64, t time.Duration) bool { return t <= e.Now.Since })
	for _, s := range h.sightings {
		if _, isRecent := h.spreadUntil[s.Disk]; isRecent {
			h.notes = appendPosition(h.notes, s.Disk, s.Position)
		}
	}
	return h.notes
}

// gossipReceived raises the sightings to the positions in the notes of a gossip message.
func (h *Histories) gossipReceived(notes []byte) {
	for d := wire.Decode(notes); len(d.Rest) > 0; {
		disk, position := d.Fixed32(), d.Fixed64()
		if d.Reason != "" {
			h.env.Counts.Malformed++
			return
		}

		for i := range h.sightings {
			s := &h.sightings[i]
			isSameStart := uint32(s.Disk) == disk && startOf(s.Position) == startOf(position)
			if isSameStart && position > s.Position {
				s.Position = position
				h.hasUnsaved = true
				h.spread(s.Disk)
			}
		}
	}
}

// spread begins to pass on the sighting of a disk.
func (h *Histories) spread(disk uint64) {
	h.spreadUntil[disk] = h.env.Now.Since + spreadRounds*h.env.Config.GossipInterval
}

// peersToTell returns the peers that get a message of their own with a position that has just been
// stored. A node that writes steadily tells none. After a rest, its peers know of no recent write,
// so two of them learn of the first at once, and pass it on.
func (h *Histories) peersToTell() (peers []ring.NodeID) {
	e := h.env
	isSteady := e.Now.Since < h.advancedAt+2*historyPause
	for _, m := range e.Place.Members {
		isNeeded := !isSteady && len(peers) < 2 && e.Reachable(m.ID)
		if m.ID != e.Self && (!h.hasJumped || isNeeded) {
			peers = append(peers, m.ID)
		}
	}
	return peers
}
