package attempt

import (
	"bytes"
	"encoding/binary"
	"math"
	"sync"

	"kvd/replication/fields"
	"kvd/replication/ring"
)

// An attempt is one transmission of a linearizable write. If the leader fails before it responds,
// the sender asks the next leader whether the attempt was applied. That leader finds out from
// notes, which travel with each Paxos Accept and which the acceptors keep in memory.
//
// This file encodes, stores and follows notes. Each note links a version of a key to the version
// that it replaced, and lists the attempts whose writes made it. The notes of a key thus form a
// chain, which a [Search] follows backward to find an attempt. A missing note is a gap in the
// chain, and leaves the outcome of the attempt unknown. The purge generation is a number of a
// partition that rises whenever tombstones are purged; see package cas.

// State identifies the state of a key: its version or, if that is 0 because the key has no record,
// the purge generation in which it had none.
type State struct{ Version, Gen uint64 }

// Note says that a version was made from Base. It says nothing about whether that version was
// chosen. Numbers in its encoding are uvarints, except for the IDs:
//
//	version | base version | if that is 0: gen | writes n | n × (id u64 | response field)
type Note struct {
	Version uint64
	Base    State
	Writes  int
}

// MaxResponseBytes limits a noted response. The outcome of a write with a larger one stays unknown.
const MaxResponseBytes = 128 << 10

// MaxNotesBytes limits the notes of one Accept. Those that remain larger after [Abridge] has
// omitted their large responses are neither sent nor kept, which leaves a gap.
const MaxNotesBytes = 256 << 10

// AppendTo appends the beginning of a note. n.Writes calls of AppendWrite must follow.
func (n Note) AppendTo(dst []byte) []byte {
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, n.Version), n.Base.Version)
	if n.Base.Version == 0 {
		dst = binary.AppendUvarint(dst, n.Base.Gen)
	}
	return binary.AppendUvarint(dst, uint64(n.Writes))
}

// decodeNote is the inverse of Note.AppendTo.
func decodeNote(d *fields.Decoder) Note {
	n := Note{Version: d.Uvarint(), Base: State{Version: d.Uvarint()}}
	if n.Base.Version == 0 {
		n.Base.Gen = d.Uvarint()
	}
	n.Writes = int(min(d.Uvarint(), math.MaxInt32))
	return n
}

// AppendWrite appends a write to a note.
func AppendWrite(dst []byte, id uint64, response []byte) []byte {
	if len(response) > MaxResponseBytes {
		response = nil
	}
	return fields.AppendField(binary.LittleEndian.AppendUint64(dst, id), response)
}

// countWrites counts the results of AppendWrite in b.
func countWrites(b []byte) (n int, ok bool) {
	d := fields.Decoder{Rest: b}
	for ; len(d.Rest) > 0 && d.Reason == ""; n++ {
		d.Fixed64()
		d.Field()
	}
	return n, d.Reason == ""
}

// Store keeps the most recent notes of some partitions. It is safe for concurrent use. Adding is
// frequent and only copies bytes. A search is rare, and decodes all notes of its partition.
type Store struct {
	mu sync.Mutex
	// Both hold entries of the form: partition u16 | notes field.
	recent, older []byte
}

// Add keeps the notes of an Accept. When the recent notes reach limit bytes, they replace the older
// ones, so the store takes about twice that. Notes above the limit are dropped, which leaves a gap.
func (s *Store) Add(part ring.Partition, notes []byte, limit int) {
	if len(notes) == 0 || len(notes) > limit {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.recent)+len(notes) > limit {
		s.recent, s.older = s.older[:0], s.recent
	}
	s.recent = fields.AppendField(binary.LittleEndian.AppendUint16(s.recent, uint16(part)), notes)
}

// link is what a search needs of a note.
type link struct {
	base     State
	hasID    bool   // the version contains the attempt
	response []byte // of the attempt, if hasID is set
}

// Follow advances a search as far as the notes of this store, and those in results, allow. results
// holds the notes with large responses; see results.go.
func (s *Store) Follow(part ring.Partition, search *Search, results *Results) {
	s.mu.Lock()
	defer s.mu.Unlock()

	links := map[uint64]link{}
	for _, entries := range [][]byte{s.older, s.recent} {
		for d := (fields.Decoder{Rest: entries}); len(d.Rest) > 0; {
			owner := binary.LittleEndian.Uint16(d.Take(2))
			notes := d.Field()
			if ring.Partition(owner) == part {
				addLinks(links, notes, search)
			}
		}
	}

	results.addLinks(links, part, search) // complete notes replace their copies from Abridge

	for !search.IsOver() {
		l, ok := links[search.At.Version]
		if !ok {
			return
		}
		search.At = l.base
		search.IsFound = l.hasID
		search.Response = bytes.Clone(l.response)
	}
}

// addLinks decodes notes into links, and stops at a malformed note. The attempt can have run only
// after the position in search.Ticket, so versions up to that position are left out.
func addLinks(links map[uint64]link, notes []byte, search *Search) {
	for d := (fields.Decoder{Rest: notes}); len(d.Rest) > 0; {
		note := decodeNote(&d)
		version := note.Version
		l := link{base: note.Base}
		for n := note.Writes; n > 0 && d.Reason == ""; n-- {
			if id, response := d.Fixed64(), d.Field(); id == search.ID {
				l.hasID = true
				l.response = response
			}
		}

		if d.Reason != "" || l.base.Version >= version {
			return
		}

		if version > search.Ticket.At {
			links[version] = l
		}
	}
}
