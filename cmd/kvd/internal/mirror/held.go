package mirror

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// In a linearizable bucket, keys with the same hash tag (the part in braces) can change together in
// a transaction, and the target should not show half of one. The changed keys of a tag are
// therefore held in memory until they are known to form a snapshot: a state that the source had at
// one moment. tags.go decides when that is so, and then writes the tag in one transaction.
//
// A tag that had to be written without a snapshot, or in several transactions, is inconsistent: the
// target may have a state of it that the source never had. The mirror's saved state, its record,
// lists a limited number of such tags by name. Of the others, the unnamed tags, it says only that
// they exist.
//
// A task (copier.go) is the comparison of one key, and holds the key's state on both sides. A part
// is an internal key of a large Redis collection (parts.go), but the field heldTag.part is a
// partition. A round is one request to the source's change feed. It is called current if the feed
// has then delivered every write that was acknowledged before the round began. tagCopier (tags.go)
// defines quiet tags and captures.

const (
	// maxHeldBytes limits the changes that wait for a consistent state of their hash tags.
	maxHeldBytes = 64 << 20
	// heldTaskBytes is about the memory of a held task, apart from its key and its value.
	heldTaskBytes = 768
	// These limit the names of inconsistent tags in the record.
	maxNamedTags  = 32
	maxNamedBytes = 128
)

// errHeld is the error of a task that waits for the other changes of its hash tag.
var errHeld = errors.New("the key waits for its hash tag")

// tagOf returns the hash tag with which a key other than a part is written.
//
// An idempotency record, which lets a repeated write be recognized, belongs to the tag of the key
// that was written. The record's key is that key, cut to access.MaxPrefixBytes, followed by a
// suffix that starts with "\x00kvd". The cut may remove the tag. If what remains lies in another
// partition than the record, it is of no use, and the record gets the tag of its own key.
func tagOf(key []byte) string {
	if ring.IsIdempotencyRecord(key) {
		written := key[:bytes.LastIndex(key, []byte("\x00kvd"))]
		if ring.PartitionOf(written) == ring.PartitionOf(key) {
			key = written
		}
	}
	return string(ring.Tag(key))
}

// heldTag has the changed keys of one hash tag, which were read at different moments.
type heldTag struct {
	name  string
	part  ring.Partition
	tasks []*task

	busyRounds int // how many current rounds (see above) have found that the tag was not quiet
	createdAt  time.Time
	touchedAt  time.Time // all held keys of the tag had been read, on both sides, by this time
	// isInconsistent means that the target may have a state of the tag that the source never had.
	isInconsistent bool

	endCapture func(context.Context) ([]client.Change, error) // nil without a capture
	capturedAt time.Time                                      // the capture had begun by then
	captureErr error
}

// differs reports whether there is anything to write. It first has decide (plan.go) update the
// fields want and differs of each task, because values may have expired while they were held.
func (g *heldTag) differs() bool {
	decide(g.tasks, time.Now())
	return slices.ContainsFunc(g.tasks, func(t *task) bool { return t.differs })
}

// noteWrite records the result of writing the tag.
func (g *heldTag) noteWrite(err error, isSnapshot bool) {
	for _, t := range g.tasks {
		t.noteWrite(err)
	}
	if err == nil && isSnapshot {
		g.isInconsistent = false
	}
}

// heldTags are the tags that have changes to write, or are inconsistent.
type heldTags struct {
	byName          map[string]*heldTag
	byKey           map[string]*task
	bytes, maxBytes int
	// unnamedAt is when a tag last became inconsistent without being kept here, or zero if all
	// inconsistent tags are here.
	unnamedAt time.Time
}

// newHeldTags begins with the inconsistent tags of a record.
func newHeldTags(r *record) heldTags {
	h := heldTags{byName: map[string]*heldTag{}, byKey: map[string]*task{}, maxBytes: maxHeldBytes}
	for _, name := range r.Inconsistent {
		h.touch(string(name)).isInconsistent = true
	}
	if r.HasMoreInconsistent {
		h.unnamedAt = time.Now()
	}
	return h
}

// touch returns the tag with the given name, which it adds if necessary, and updates touchedAt.
func (h *heldTags) touch(name string) *heldTag {
	g := h.byName[name]
	if g == nil {
		g = &heldTag{name: name, part: ring.PartitionOf([]byte(name)), createdAt: time.Now()}
		h.byName[name] = g
	}
	g.touchedAt = time.Now()
	return g
}

// heldBytes estimates the memory of a held task, for the limit maxHeldBytes.
func (t *task) heldBytes() int { return heldTaskBytes + 3*len(t.key) + bytesOf(*t.source) }

// add holds a task that has the states of both sides. It replaces those of an earlier task.
func (h *heldTags) add(t *task) {
	// The key and the value are copied, because they would keep whole responses in memory.
	t.key = slices.Clone(t.key)
	t.source = cloneValues(t.source)
	for i, data := range t.source.All {
		// Each side runs a hashpages.Sweeper, which deletes the parts of a deleted collection after
		// a deadline. If the target's did so before the source's, the parts would be copied again,
		// so the deadline is removed.
		t.source.All[i] = hashpages.WithoutDeadline(t.key, data)
	}

	h.bytes += t.heldBytes()
	if old := h.byKey[string(t.key)]; old != nil {
		h.bytes -= old.heldBytes()
		old.source = t.source
		old.target = t.target
		old.isInDoubt = old.isInDoubt || t.isInDoubt
		h.touch(old.tag)
		return
	}

	h.byKey[string(t.key)] = t
	g := h.touch(t.tag)
	g.tasks = append(g.tasks, t)
}

// take removes some tasks of a tag, and returns them.
func (h *heldTags) take(g *heldTag, isTaken func(*task) bool) (taken []*task) {
	for _, t := range g.tasks {
		if isTaken(t) {
			delete(h.byKey, string(t.key))
			h.bytes -= t.heldBytes()
			taken = append(taken, t)
		}
	}
	g.tasks = slices.DeleteFunc(g.tasks, isTaken)
	return taken
}

// release removes tags and their tasks. Inconsistent ones are added again, without tasks, as far as
// the record has room for their names. The rest become unnamed tags.
func (h *heldTags) release(tags []*heldTag) {
	var inconsistent []string
	for _, g := range tags {
		h.take(g, func(*task) bool { return true })
		delete(h.byName, g.name)
		if g.isInconsistent {
			inconsistent = append(inconsistent, g.name)
		}
	}

	if len(inconsistent) == 0 {
		return
	}

	named, _ := h.inconsistent()
	for i, name := range inconsistent {
		if len(named)+i < maxNamedTags && len(name) <= maxNamedBytes {
			h.touch(name).isInconsistent = true
		} else {
			h.unnamedAt = time.Now()
		}
	}
}

// nameAll is called when every key outside the held tags is known to be equal on both sides. Any
// unnamed tag that is still inconsistent must then be one of the held tags. It is not known which,
// so nameAll marks them all as inconsistent, after which there are no unnamed tags.
func (h *heldTags) nameAll() {
	for _, g := range h.byName {
		g.isInconsistent = true
	}
	h.unnamedAt = time.Time{}
}

// problem describes a tag that has been waiting for a capture, or returns nil.
func (h *heldTags) problem() error {
	for _, g := range h.byName {
		if g.captureErr != nil && time.Since(g.createdAt) > captureTimeout {
			return fmt.Errorf("cannot read the hash tag %s at one moment: %w",
				display.Abbreviate([]byte(g.name)), g.captureErr)
		}
	}
	return nil
}

// inconsistent returns the values of record.Inconsistent and record.HasMoreInconsistent.
func (h *heldTags) inconsistent() (names [][]byte, hasMore bool) {
	hasMore = !h.unnamedAt.IsZero()
	for _, g := range h.byName {
		switch {
		case !g.isInconsistent: // held only for its changes
		case len(names) < maxNamedTags && len(g.name) <= maxNamedBytes:
			names = append(names, []byte(g.name))
		default:
			hasMore = true
		}
	}
	slices.SortFunc(names, slices.Compare)
	return names, hasMore
}
