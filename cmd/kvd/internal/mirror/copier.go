package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/replication/client"
)

// This file compares keys and corrects the target. Each key is a task. The copier reads the target,
// takes the source's state from an event or reads it too, and writes the target if the two differ.
// A task that ends with an error goes to the backlog (backlog.go), and is repeated later.
//
// Two other types take part. The sourceCache (state.go) remembers the source's latest states, which
// saves reading the source again when the mirror's own write returns as an event of the target. The
// guard (guard.go) checks that the source has not lost data, because such a loss must not be
// copied.

const (
	// maxSourceBytes limits the values that one comparison keeps from its own reads of the source.
	maxSourceBytes = 32 << 20
	firstWaveKeys  = 32 // see readSource
	// concurrentWrites limits transactions and deletes, which have no multi-key request.
	concurrentWrites = 256
	// maxEventAge is the age at which the state in an event is read again before it is written. An
	// old event may be outdated: this process may have been paused while a second mirror process
	// has copied later states, or the source may have been restored during the round. A
	// linearizable bucket waits for a later round instead.
	maxEventAge = 3 * time.Second
)

// task is the comparison of one key.
type task struct {
	key     []byte
	source  *client.Values // nil until an event or a read supplies it
	eventAt time.Time      // when the source's change feed was asked for the event; see feed.go
	target  targetState

	tag string // in a linearizable bucket, the hash tag with which the key is written
	// isInDoubt means that an earlier transaction on the key may still commit. The key is then
	// written even if it is equal, which makes the condition of that transaction fail.
	isInDoubt bool

	want    []value // what the target must have
	differs bool
	err     error // why the key must be compared again
}

// postponed is the error of a task that has not failed, but must wait.
type postponed struct{}

func (postponed) Error() string { return "the comparison is postponed" }

// copier reads keys on both sides, and writes those of a bucket that is not linearizable. It is not
// safe for concurrent use.
type copier struct {
	source, target side
	guard          *guard // nil in a dry run
	isLinearizable bool
	cache          sourceCache
}

// tasksFor returns the tasks for the events of one side. It omits events that have the source's
// latest state: a task has made the target equal to that state or is in the backlog, and any other
// change has an event of its own.
func (c *copier) tasksFor(b *batch) (tasks []*task) {
	for i := range b.Keys {
		e := &b.Keys[i]
		// In a linearizable bucket, every event of the source is needed. The tagCopier (tags.go)
		// takes the absence of events as proof that a hash tag has not changed.
		isNeeded := c.isLinearizable && b.from == c.source
		if !isNeeded && c.isCached(e.Key, digestOfRead(e.Values), e.Values.Version) {
			continue
		}

		t := &task{key: e.Key}
		switch {
		case b.unknown.errorFor(e.Key) != nil:
			// The guard could not rule out a loss in this partition, so the task must read the key
			// again.
			c.cache.forget(e.Key)
		case b.from == c.source:
			t.source = &e.Values
			t.eventAt = b.requestedAt
			c.remember(t)
		}
		tasks = append(tasks, t)
	}

	return tasks
}

// isCached reports whether the cache has the given state for a key; see sourceCache. It compares
// the version in a linearizable bucket, and otherwise the digest.
func (c *copier) isCached(key []byte, d digest, version uint64) bool {
	if c.isLinearizable {
		d = digest(version)
	}
	return c.cache.matches(key, d)
}

// remember caches the source's state. A tagCopier updates the cache itself.
func (c *copier) remember(t *task) {
	if c.isLinearizable {
		c.cache.forget(t.key)
		return
	}
	c.cache.set(t.key, digestOfRead(*t.source))
}

// run executes tasks. If a task ends without an error, its key was found or made equal on both
// sides.
func (c *copier) run(ctx context.Context, tasks []*task) {
	c.read(ctx, tasks)
	for _, t := range filter(tasks, func(t *task) bool { return t.source != nil }) {
		if want, isEqual := compare(*t.source, t.target); !isEqual {
			t.want = want
			t.differs = true
		}
	}
	c.writeKeys(ctx, differing(tasks))
}

// read supplies the states that tasks lack. It omits the source if the cache confirms the target.
func (c *copier) read(ctx context.Context, tasks []*task) {
	// The target is read first, and a write replaces only the values of that read. It thus replaces
	// only values that were there before the source was read, even if another process is copying a
	// later state. The state in an event is older than the read of the target, so it is used only
	// up to maxEventAge.
	unread := filter(tasks, func(t *task) bool { return t.target.receivedAt.IsZero() })
	c.target.readEach(ctx, unread, func(t *task, v client.Values) {
		t.target = targetStateOf(v)
		t.target.owner = ownerOfRoot(t.key, &v) // only for a large Redis collection; see parts.go
	})
	for _, t := range tasks {
		if !c.isLinearizable && time.Since(t.eventAt) > maxEventAge {
			t.source = nil
		}
	}
	c.readSource(ctx, filter(tasks, func(t *task) bool {
		return t.source == nil && !c.isCached(t.key, t.target.digest, t.target.version)
	}))
}

// concurrently calls do for 0 to n-1, with up to limit calls at a time.
func concurrently(n, limit int, do func(i int)) {
	var next atomic.Int64
	var running sync.WaitGroup
	for range min(n, limit) {
		running.Go(func() {
			for i := int(next.Add(1)); i <= n; i = int(next.Add(1)) {
				do(i - 1)
			}
		})
	}
	running.Wait()
}

// filter returns the tasks that have no error and satisfy keep.
func filter(tasks []*task, keep func(*task) bool) []*task {
	return slices.DeleteFunc(slices.Clone(tasks), func(t *task) bool {
		return t.err != nil || !keep(t)
	})
}

// readSource supplies the source's state for tasks that no event has given one. It reads in waves,
// which are groups of concurrent reads, and postpones the tasks whose values exceed maxSourceBytes.
func (c *copier) readSource(ctx context.Context, tasks []*task) {
	var kept atomic.Int64
	var anyDiffers atomic.Bool
	keep := func(t *task, v client.Values) {
		if kept.Load() >= maxSourceBytes {
			t.err = postponed{}
			return
		}
		kept.Add(int64(bytesOf(v)))
		t.source = &v
		if _, isEqual := compare(v, t.target); !isEqual {
			anyDiffers.Store(true)
		}
	}

	// Each further wave has as many keys as would still fit at the mean size so far, so that few
	// values are transferred only to be discarded.
	read := 0
	for n := firstWaveKeys; read < len(tasks) && n > 0; {
		wave := tasks[read:min(read+n, len(tasks))]
		c.source.readEach(ctx, wave, keep)
		read += len(wave)
		mean := max(kept.Load()/int64(read), 1)
		n = int((maxSourceBytes - kept.Load()) / mean)
	}

	for _, t := range tasks[read:] {
		t.err = postponed{}
	}

	// A difference leads to a write, so the guard must first rule out that the source has lost
	// data; see guard.go.
	var unknown unknownPartitions
	var err error
	if anyDiffers.Load() && c.guard != nil {
		unknown, err = c.guard.check(ctx)
	}

	// The guard's verdict applies to every task that has no error yet.
	for _, t := range filter(tasks, func(*task) bool { return true }) {
		t.err = cmp.Or(err, unknown.errorFor(t.key))
		if t.err == nil {
			c.remember(t)
		}
	}
}

// writeKeys gives each key the values that its task wants.
func (c *copier) writeKeys(ctx context.Context, tasks []*task) {
	ctx, cancel := context.WithTimeout(ctx, c.target.Timeout)
	defer cancel()

	puts := filter(tasks, func(t *task) bool { return len(t.want) > 0 })
	deletes := filter(tasks, func(t *task) bool { return len(t.want) == 0 })
	concurrently(len(deletes), concurrentWrites, func(i int) {
		_, err := c.target.Delete(ctx, deletes[i].key,
			client.WriteOptions{Strict: true, Context: deletes[i].target.context})
		deletes[i].noteWrite(err)
	})

	// All siblings of a key have the same context, which keeps them concurrent. They are written in
	// turn, so that the newest is the same on both sides.
	for sibling := 0; len(puts) > 0; sibling++ {
		writes := make([]client.Write, len(puts))
		for i, t := range puts {
			v := t.want[sibling]
			writes[i] = client.Write{Key: t.key, Value: v.data, Options: client.WriteOptions{
				Strict: true, Context: t.target.context, Expires: v.expires}}
		}
		c.target.PutEach(ctx, writes, func(i int, _ client.Written, err error) {
			puts[i].noteWrite(err)
		})
		puts = filter(puts, func(t *task) bool { return len(t.want) > sibling+1 })
	}
}

// noteWrite records the result of a write. A failed condition is no failure of the mirror: it is
// routine if a second mirror process copies the same keys.
func (t *task) noteWrite(err error) {
	switch {
	case errors.Is(err, client.ErrCondition):
		t.err = postponed{}
	case err == nil:
		t.err = nil
	default:
		t.err = fmt.Errorf("write the target: %w", err)
	}
}
