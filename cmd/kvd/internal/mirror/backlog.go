package mirror

import (
	"errors"
	"fmt"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/replication/client"
	"kvd/replication/ring"
)

const (
	// maxBacklogBytes is the size of the backlog at which the mirror stops taking new changes.
	maxBacklogBytes = 16 << 20
	// backlogEntryBytes is about the memory that an entry takes besides its key.
	backlogEntryBytes = 256
	// The pause before the retry of a failed key doubles from firstRetryPause to lastRetryPause.
	firstRetryPause = 100 * time.Millisecond
	lastRetryPause  = 10 * time.Second
)

// position is how far the change feeds of the source and the target have been applied. See the
// package comment for cursors and current rounds.
type position struct {
	batches        uint64 // orders the positions of one process
	source, target feedPosition
}

type feedPosition struct {
	cursor    []byte
	currentAt time.Time // the start of the last current round; zero if there was none
}

// completeAt returns the time before which the target has all writes, or the zero time. That is the
// earlier of the times of the two feeds. The target's feed counts too, because after a reset the
// source's feed sends only the keys that exist. A key that the source has deleted in the meantime
// is found only through the target's feed.
func (p *position) completeAt() time.Time {
	if p.target.currentAt.Before(p.source.currentAt) {
		return p.target.currentAt
	}
	return p.source.currentAt
}

// backlog has the changed keys that the mirror has not been able to copy yet. There are two kinds:
//
//   - A key whose comparison has failed or was postponed waits for a retry.
//   - A held key waits for the other changes of its hash tag, with which it is then written in one
//     transaction. Its task ends with errHeld; see held.go.
//
// Neither kind delays unrelated keys. The saved position stays before the batches that named them,
// however, so that a restart finds them again.
type backlog struct {
	entries map[string]*backlogEntry
	retries map[string]*backlogEntry // the entries that are not held
	bytes   int                      // of retries
}

// backlogEntry is the state of one key in the backlog. Its field isInDoubt means that an earlier
// write of the key has an unknown outcome, and may still be applied; see task.isInDoubt.
type backlogEntry struct {
	since     *position // before the batch that first named the key
	retryAt   time.Time
	pause     time.Duration
	err       error  // nil if the key is only postponed, or is held and has not failed
	tag       string // see task; empty if it is unknown
	isInDoubt bool
}

func newBacklog() backlog {
	return backlog{entries: map[string]*backlogEntry{}, retries: map[string]*backlogEntry{}}
}

// update records the result of a task, the comparison of one key (copier.go), that has run at the
// given position. A success removes the key. A key that is held (see held.go) stays without a
// retry. One that is postponed has not failed but had to wait, and is retried at once. One that has
// failed is retried after a growing pause.
func (b *backlog) update(t *task, at *position, now time.Time) {
	key := string(t.key)
	if b.needsRetry(t) {
		delete(b.retries, key)
		b.bytes -= len(key) + backlogEntryBytes
	}
	if t.err == nil {
		delete(b.entries, key)
		return
	}

	e := b.entries[key]
	if e == nil {
		e = &backlogEntry{since: at}
		b.entries[key] = e
	}
	if t.err == errHeld {
		return
	}

	b.retries[key] = e
	b.bytes += len(key) + backlogEntryBytes
	e.tag = t.tag
	e.isInDoubt = e.isInDoubt || t.isInDoubt || errors.Is(t.err, client.ErrInDoubt)
	if errors.Is(t.err, postponed{}) {
		e.retryAt = now
		e.err = nil
		return
	}

	e.pause = min(max(2*e.pause, firstRetryPause), lastRetryPause)
	e.retryAt = now.Add(e.pause)
	e.err = t.err
}

func (b *backlog) needsRetry(t *task) bool { return b.retries[string(t.key)] != nil }

func (b *backlog) isInDoubt(key []byte) bool {
	e := b.entries[string(key)]
	return e != nil && e.isInDoubt
}

// unreadKeys identifies the hash tags that have a key waiting for a retry. The held keys of such a
// tag may be only a part of a transaction, so tags.go does not treat them as a complete state.
type unreadKeys struct {
	tags  map[string]bool
	parts map[ring.Partition]bool // of the keys whose tag is unknown
}

func (u unreadKeys) isEmpty() bool { return len(u.tags)+len(u.parts) == 0 }

func (u unreadKeys) affects(g *heldTag) bool { return u.tags[g.name] || u.parts[g.part] }

// unread returns the hash tags of the keys that wait for a retry. The changes of such a tag are not
// yet known completely.
func (b *backlog) unread() unreadKeys {
	u := unreadKeys{map[string]bool{}, map[ring.Partition]bool{}}
	for key, e := range b.retries {
		if e.tag != "" {
			u.tags[e.tag] = true
		} else {
			u.parts[ring.PartitionOf([]byte(key))] = true
		}
	}
	return u
}

func (b *backlog) isFull() bool { return b.bytes >= maxBacklogBytes }

// due returns tasks for up to scanKeys keys whose pause has ended.
func (b *backlog) due(now time.Time) (tasks []*task) {
	for key, e := range b.retries {
		if !e.retryAt.After(now) && len(tasks) < scanKeys {
			tasks = append(tasks, &task{key: []byte(key)})
		}
	}
	return tasks
}

// limit returns the position that may be saved, given the position that the mirror has applied. It
// goes back as far as necessary for a restart to find all keys of the backlog again.
func (b *backlog) limit(applied *position) *position {
	for _, e := range b.entries {
		if e.since.batches < applied.batches {
			applied = e.since
		}
	}
	return applied
}

// problem describes the failures, with the error of the first key in sort order, or returns nil.
func (b *backlog) problem() error {
	first := ""
	failed := 0
	for key, e := range b.entries {
		if e.err == nil {
			continue
		}
		if failed == 0 || key < first {
			first = key
		}
		failed++
	}

	if failed == 0 {
		return nil
	}
	return fmt.Errorf("cannot copy %s, such as %s: %w", display.Plural(failed, "key"),
		display.Abbreviate([]byte(first)), b.entries[first].err)
}
