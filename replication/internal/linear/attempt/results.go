package attempt

import (
	"bytes"
	"sync"

	"kvd/replication/fields"
	"kvd/replication/ring"
)

// A note records the writes that made a version of a key, with their responses, so that a later
// leader can repeat a response that was lost; see [Note] for the encoding. This file limits the
// memory of large responses.

// smallResponseBytes is the size up to which Abridge keeps every response.
const smallResponseBytes = 256

// Abridge omits large responses from notes, until these have at most limit bytes or only small
// ones remain. The argument is a sequence of encoded notes, and is not modified. Every note keeps
// its versions and the IDs of its writes, so a [Search] can still follow them.
func Abridge(notes []byte, limit int) []byte {
	if len(notes) <= max(limit, smallResponseBytes) {
		return notes
	}

	var short []byte
	copied := 0 // short is the abridged form of notes[:copied]
	for d := (fields.Decoder{Rest: notes}); len(d.Rest) > 0 && d.Reason == ""; {
		for n := decodeNote(&d).Writes; n > 0 && d.Reason == ""; n-- {
			d.Fixed64() // skips the ID of the write
			start := len(notes) - len(d.Rest)
			isLarge := len(d.Field()) > smallResponseBytes
			if isLarge && len(short)+len(notes)-copied > limit {
				short = fields.AppendField(append(short, notes[copied:start]...), nil)
				copied = len(notes) - len(d.Rest)
			}
		}
	}

	if copied == 0 {
		return notes
	}
	return append(short, notes[copied:]...)
}

// Results keeps the most recent notes that have large responses. In a [Store] they would soon
// displace each other and the small notes. It is safe for concurrent use.
//
// A response is needed only after its leader has failed, while the other leaders continue to write.
// Their notes must not displace those of the failed one. The leader whose notes take the most
// memory therefore loses its oldest, so that a failed one keeps at least an equal share.
type Results struct {
	mu      sync.Mutex
	leaders []leaderResults
	bytes   int
}

type leaderResults struct {
	id    ring.NodeID
	all   []keptNotes // the oldest first
	bytes int
}

type keptNotes struct {
	part  ring.Partition
	notes []byte
}

// Add keeps a copy of the notes of an Accept. All notes together have at most limit bytes.
func (r *Results) Add(leader ring.NodeID, part ring.Partition, notes []byte, limit int) {
	notes = bytes.Clone(notes)
	r.mu.Lock()
	defer r.mu.Unlock()

	own := r.of(leader)
	own.all = append(own.all, keptNotes{part, notes})
	own.bytes += cap(notes)
	r.bytes += cap(notes)

	for r.bytes > limit {
		largest := own
		for i := range r.leaders {
			if r.leaders[i].bytes > largest.bytes {
				largest = &r.leaders[i]
			}
		}
		size := cap(largest.all[0].notes)
		largest.all[0] = keptNotes{} // releases the memory
		largest.all = largest.all[1:]
		largest.bytes -= size
		r.bytes -= size
	}
}

func (r *Results) of(leader ring.NodeID) *leaderResults {
	for i := range r.leaders {
		if r.leaders[i].id == leader {
			return &r.leaders[i]
		}
	}
	r.leaders = append(r.leaders, leaderResults{id: leader})
	return &r.leaders[len(r.leaders)-1]
}

// addLinks adds the kept notes of a partition to links, from which a search continues; see
// notes.go.
func (r *Results) addLinks(links map[uint64]link, part ring.Partition, search *Search) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, leader := range r.leaders {
		for _, kept := range leader.all {
			if kept.part == part {
				addLinks(links, kept.notes, search)
			}
		}
	}
}
