package mirror

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"kvd/replication/client"
	"kvd/replication/ring"
)

const (
	// quietRounds is the number of rounds for which the mirror waits for a tag to become quiet.
	// Waiting comes first because, unlike a capture, it costs no request.
	quietRounds        = 3
	concurrentCaptures = 1024
	// captureTimeout is how long a busy tag waits if the source cannot capture its writes.
	captureTimeout = 3 * time.Second
	// concurrentScans limits the collections whose parts are being listed.
	concurrentScans = 32
	// tagsPerSave is the number of tags that are written between two saves of the record, the key
	// in the target that holds the mirror's cursors and status (record.go).
	tagsPerSave = 4096
)

var errUnreadKeys = errors.New("it has further keys that must be read first")

// tagCopier copies a linearizable bucket by hash tags; see the package documentation. It is not
// safe for concurrent use.
//
// The mirror fetches the source's change feed in rounds, each of which returns a batch of events. A
// round is current if the batches so far reflect every write that was acknowledged before it began.
//
// The method hold keeps changed keys in memory (see held.go), and settle writes a tag once its keys
// form a snapshot, a state that the source had at one moment. There are two ways to know that:
//
//   - The tag is quiet: a current round of the source's feed has begun after all reads of its keys,
//     and has no event for it.
//   - A tag that is not quiet is busy. If it stays so, the mirror asks the source for a capture, a
//     recording of the tag's writes. It waits for a later round, and ends the capture. The captured
//     writes and the held keys together are then the state at the end of the capture.
//
// If memory runs short, spill writes tags without a snapshot. Such a tag is inconsistent: the
// target may have a state of it that the source never had. The record says so until a snapshot has
// been written.
//
// A task (copier.go) is the comparison of one key. A key that waits for a retry in the backlog is
// called unread, and its tag cannot be a snapshot meanwhile. A large Redis collection is stored as
// a root, under its own key, and further keys called parts; see parts.go.
type tagCopier struct {
	*copier
	feed        client.MirrorFeed // of the source
	collections collections
	held        heldTags
	backlog     *backlog
	// unscanned has the partitions that the target's feed has yet to scan. Only that scan
	// finds the keys that the source has deleted before a full reset.
	unscanned []ring.Partition

	// report passes the results of tasks to the backlog. save saves the record.
	report func([]*task)
	save   func(context.Context) error
}

// hold reads both sides for tasks, and keeps them until settle or spill writes their tags. The
// caller has set their tags with collections.assignTags.
func (c *tagCopier) hold(ctx context.Context, tasks []*task) {
	// A part of a collection that is not copied has no tag. A task is complete if it has a tag and
	// the state of the source.
	c.read(ctx, filter(tasks, func(t *task) bool { return t.tag != "" }))
	complete := filter(tasks, func(t *task) bool { return t.tag != "" && t.source != nil })
	c.collections.learn(complete)
	parts := c.listNewParts(ctx, complete)
	c.target.refuseUnreadable(ctx, complete)

	for _, t := range complete {
		if t.err == nil {
			t.isInDoubt = t.isInDoubt || c.backlog.isInDoubt(t.key)
			c.held.add(t)
			// Remember the target's version; see sourceCache.
			c.cache.set(t.key, digest(t.target.version))
		}
	}

	// errHeld is not a failure. It keeps a key in the backlog, without retries, until its tag has
	// been written. The listed parts that are not held yet enter the backlog to be compared later.
	isHeld := func(t *task) bool { return c.held.byKey[string(t.key)] != nil }
	for _, t := range tasks {
		if t.err == nil && isHeld(t) {
			t.err = errHeld
		}
	}
	c.report(tasks)
	c.report(slices.DeleteFunc(parts, isHeld))
}

// listNewParts returns tasks for the parts of the collections that tasks would add to the target.
func (c *tagCopier) listNewParts(ctx context.Context, tasks []*task) []*task {
	roots := filter(tasks, func(t *task) bool {
		owner := ownerOfRoot(t.key, t.source)
		old := c.held.byKey[string(t.key)]
		isListed := old != nil && owner == ownerOfRoot(old.key, old.source)
		isUnsupported := owner != "" && !c.feed.HasParts // it fails below with errNoParts
		return isUnsupported || (t.addsCollection() && !isListed)
	})
	parts := make([][]*task, len(roots))
	concurrently(len(roots), concurrentScans, func(i int) {
		roots[i].err = errNoParts
		if c.feed.HasParts {
			parts[i], roots[i].err = c.collections.listParts(ctx, roots[i])
		}
	})
	return slices.Concat(parts...)
}

// heldIn returns new tasks for the held keys of some partitions. Here, parts is a sorted list of
// partitions, not of the parts of a collection.
func (c *tagCopier) heldIn(parts []ring.Partition) (tasks []*task) {
	for _, t := range c.held.byKey {
		if _, isListed := slices.BinarySearch(parts, ring.PartitionOf(t.key)); isListed {
			tasks = append(tasks, &task{key: t.key})
		}
	}
	return tasks
}

// settle writes the tags whose state at one moment is known after a batch of the source.
func (c *tagCopier) settle(ctx context.Context, b *batch) {
	// If the feed is behind in every partition, the batch proves nothing about any tag.
	if len(b.behind) == ring.Partitions {
		return
	}

	unread := c.backlog.unread()
	for _, part := range c.unscanned {
		unread.parts[part] = true
	}

	// The record lists only a limited number of inconsistent tags by name. Of the others, the
	// unnamed tags, it says only that they exist; see held.go. Once the feed is current and no key
	// is unread, only the held tags can still be inconsistent.
	at := c.held.unnamedAt
	if !at.IsZero() && b.IsCurrent && b.requestedAt.After(at) && unread.isEmpty() {
		c.held.nameAll()
	}

	// A tag is ready if this round began after all its reads, or if it needs no write. A busy tag
	// begins a capture, and ends it after a round that began later than the capture.
	var ready, busy []*heldTag
	for _, g := range c.held.byName {
		switch {
		case !b.isCurrentFor(g.part) || unread.affects(g): // it may have further changes
		case g.endCapture != nil:
			if b.requestedAt.After(g.capturedAt) {
				busy = append(busy, g)
			}
		case b.requestedAt.After(g.touchedAt), !g.isInconsistent && !g.differs():
			ready = append(ready, g)
		case g.busyRounds < quietRounds:
			g.busyRounds++
		case len(g.tasks) > 0:
			busy = append(busy, g)
		}
	}

	c.write(ctx, ready, true) // true: they are snapshots
	c.write(ctx, c.capture(ctx, busy), true)

	// A tag that stays busy must not be withheld forever. It is written without a snapshot if it
	// is too large to be captured, and has been held for captureTimeout. The filter removes all
	// other tags.
	c.write(ctx, slices.DeleteFunc(busy, func(g *heldTag) bool {
		isTransient := !errors.Is(g.captureErr, client.ErrTxnTooLarge)
		return isTransient || time.Since(g.createdAt) < captureTimeout
	}), false)
}

// capture begins or ends the capture of each tag. It returns the tags that now have the state of
// one moment.
func (c *tagCopier) capture(ctx context.Context, tags []*heldTag) (ready []*heldTag) {
	limited, cancel := context.WithTimeout(ctx, c.source.Timeout)
	defer cancel()

	changes := make([][]client.Change, len(tags))
	concurrently(len(tags), concurrentCaptures, func(i int) {
		if g := tags[i]; g.endCapture == nil {
			g.endCapture, g.captureErr = c.feed.Capture(limited, []byte(g.name), g.tasks[0].key)
			g.capturedAt = time.Now()
		} else {
			changes[i], g.captureErr = g.endCapture(limited)
			g.endCapture = nil
		}
	})

	var tasks []*task
	for i, g := range tags {
		if g.captureErr == nil && g.endCapture == nil {
			tasks = append(tasks, c.capturedTasks(ctx, g, changes[i])...)
			ready = append(ready, g)
		}
	}

	if len(tasks) == 0 {
		return ready
	}

	c.hold(ctx, tasks)
	unread := c.backlog.unread()
	for _, g := range ready {
		if unread.affects(g) {
			g.captureErr = errUnreadKeys
		}
	}
	return slices.DeleteFunc(ready, unread.affects)
}

// capturedTasks returns the tasks for those changes of a capture that belong to its tag.
func (c *tagCopier) capturedTasks(ctx context.Context, g *heldTag,
	changes []client.Change) []*task {
	tasks := make([]*task, len(changes))
	for i := range changes {
		t := &task{key: changes[i].Key, source: &changes[i].Values}
		// The earlier read of the target makes the write fail if a second process has meanwhile
		// copied a later state.
		if old := c.held.byKey[string(t.key)]; old != nil {
			t.target = old.target
		}
		tasks[i] = t
	}

	c.collections.assignTags(ctx, tasks)
	tasks = slices.DeleteFunc(tasks, func(t *task) bool { return t.err == nil && t.tag != g.name })
	for _, t := range tasks {
		c.cache.forget(t.key)
	}
	return tasks
}

// spill frees memory by writing tags without a consistent snapshot: first those without changes,
// then single keys without a hash tag, and then all. The first copy always writes all, so that its
// saved cursors advance.
func (c *tagCopier) spill(ctx context.Context, isFirstCopy bool) {
	if c.held.bytes < c.held.maxBytes {
		return
	}
	for _, isSpared := range []func(*heldTag) bool{
		(*heldTag).differs,
		func(g *heldTag) bool { return len(g.tasks) != 1 || g.name != string(g.tasks[0].key) },
		func(*heldTag) bool { return false },
	} {
		if isFirstCopy || c.held.bytes > c.held.maxBytes/2 {
			tags := slices.Collect(maps.Values(c.held.byName))
			c.write(ctx, slices.DeleteFunc(tags, isSpared), false)
		}
	}
}

// write writes the changes of tags, and releases them. isSnapshot means that the source has had the
// state of each tag. A tag that is not a snapshot, or cannot be written atomically, becomes
// inconsistent. The record that says so is saved first, and the tag is not written if that fails.
func (c *tagCopier) write(ctx context.Context, all []*heldTag, isSnapshot bool) {
	var saveErr error
	for tags := range slices.Chunk(all, tagsPerSave) {
		var roots []*task
		if !isSnapshot {
			roots = c.withholdNewRoots(tags)
		}

		plans := make([][][]*task, len(tags))
		// A mirror whose record is too old counts as stopped (see silenceLimit), so a long series
		// of writes saves it regularly.
		mustSave := len(all) > tagsPerSave
		for i, g := range tags {
			decide(g.tasks, time.Now())
			var isAtomic bool
			plans[i], isAtomic = plan(g.tasks)
			if len(plans[i]) > 0 && !(isAtomic && isSnapshot) {
				g.isInconsistent = true
				mustSave = true
			}
		}

		if mustSave && saveErr == nil {
			saveErr = c.save(ctx)
		}

		deadline := time.Now().Add(c.target.Timeout)
		concurrently(len(tags), concurrentWrites, func(i int) {
			err := saveErr
			if err == nil {
				err = c.commit(ctx, plans[i], deadline)
			}
			tags[i].noteWrite(err, isSnapshot)
		})

		c.finish(tags)
		for _, t := range roots {
			c.held.add(t)
		}
	}
}

// withholdNewRoots removes the roots of new collections whose parts may still be in the backlog,
// and returns them. Clients would otherwise find a collection that lacks some of its parts.
func (c *tagCopier) withholdNewRoots(tags []*heldTag) (roots []*task) {
	unread := c.backlog.unread()
	for _, g := range tags {
		if unread.affects(g) {
			roots = append(roots, c.held.take(g, (*task).addsCollection)...)
		}
	}
	return roots
}

// commit runs the transactions of a tag. The deadline for its start limits the time for which a
// target that does not respond holds up the mirror.
func (c *tagCopier) commit(ctx context.Context, txns [][]*task, deadline time.Time) error {
	if time.Now().After(deadline) {
		return postponed{}
	}
	for _, tasks := range txns {
		result, err := c.target.Transact(ctx, txnOf(tasks, time.Now()))
		if err != nil {
			return err
		}
		for i, t := range differing(tasks) {
			t.target.version = result.Writes[i].Version
		}
	}
	return nil
}

// finish releases tags whose tasks have their results.
func (c *tagCopier) finish(tags []*heldTag) {
	for _, g := range tags {
		for _, t := range g.tasks {
			if t.err != nil || c.backlog.needsRetry(t) {
				c.cache.forget(t.key)
			} else if t.differs {
				c.cache.set(t.key, digest(t.target.version))
			}
		}
		// A key that has had to be read again since it was held stays in the backlog.
		c.report(slices.DeleteFunc(slices.Clone(g.tasks), c.backlog.needsRetry))
	}
	c.held.release(tags)
}
