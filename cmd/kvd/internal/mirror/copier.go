package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication/client"
)

const (
	// maxSourceBytes limits the values that one comparison keeps from its own reads of the source.
	maxSourceBytes = 32 << 20
	firstWaveKeys  = 32
	// concurrentWrites limits conditional writes and deletes, which have no multi-key request.
	concurrentWrites = 256
	// maxEventAge is the age at which the state in an event is read again before it is written. The
	// process may have been paused while another has copied later states, or the round may have
	// spanned a restore of the source.
	maxEventAge = 3 * time.Second
)

// task is the comparison of one key.
type task struct {
	key     []byte
	source  *client.Values // nil until an event or a read supplies it
	eventAt time.Time      // when the event of the source was requested
	target  targetState

	want    []value // what the target must have
	differs bool
	err     error // why the key must be compared again
}

// postponed is the error of a task that has not failed, but must wait.
type postponed struct{ until time.Time }

func (postponed) Error() string { return "the comparison is postponed" }

// copier makes keys of the target equal to those of the source. It is not safe for concurrent use.
type copier struct {
	source, target side
	guard          *guard // nil in a dry run
	isLinearizable bool
	isDryRun       bool // tasks only report whether they differ

	cache  sourceCache
	hashes map[string]hashCopy // those of the last hashInterval
}

// tasksFor returns the tasks for the events of one side. It omits events that have the source's
// latest state: a task has made the target equal to that state or is in the backlog, and any other
// change has an event of its own.
func (c *copier) tasksFor(b *batch) (tasks []*task) {
	for i := range b.Keys {
		e := &b.Keys[i]
		if c.cache.matches(e.Key, digestOfRead(e.Values)) {
			continue
		}
		t := &task{key: e.Key}
		switch {
		case b.unknown.errorFor(e.Key) != nil: // the task must read the key again
			c.cache.forget(e.Key)
		case b.from == c.source:
			t.source, t.eventAt = &e.Values, b.requestedAt
			c.remember(t)
		}
		tasks = append(tasks, t)
	}
	return tasks
}

// remember caches the source's state. The root of a hash does not identify its fields.
func (c *copier) remember(t *task) {
	if c.isHash(t) {
		c.cache.forget(t.key)
		return
	}
	c.cache.set(t.key, digestOfRead(*t.source))
}

func (c *copier) isHash(t *task) bool {
	return c.isLinearizable && len(t.source.All) == 1 && hashpages.IsRoot(t.source.All[0])
}

// run executes tasks. Afterwards, the key of each task without an error has been equal.
func (c *copier) run(ctx context.Context, tasks []*task) {
	// The target is read first. A write then replaces only values that were there before the source
	// was read, even if another process is copying a later state. An event precedes that read, so
	// its age is limited.
	c.target.readEach(ctx, tasks, func(t *task, v client.Values) {
		t.target = targetStateOf(v)
	})
	for _, t := range tasks {
		if time.Since(t.eventAt) > maxEventAge {
			t.source = nil
		}
	}
	c.readSource(ctx, filter(tasks, func(t *task) bool {
		return t.source == nil && !c.cache.matches(t.key, t.target.digest)
	}))
	var hashes, differing []*task
	for _, t := range filter(tasks, func(t *task) bool { return t.source != nil }) {
		if c.isHash(t) {
			hashes = append(hashes, t)
			continue
		}
		want, isEqual := compare(*t.source, t.target)
		if !isEqual {
			t.want, t.differs = want, true
			differing = append(differing, t)
		}
	}
	if !c.isDryRun {
		c.write(ctx, differing)
	}
	c.copyHashes(ctx, hashes)
}

// filter returns the tasks that have no error and satisfy keep.
func filter(tasks []*task, keep func(*task) bool) []*task {
	return slices.DeleteFunc(slices.Clone(tasks), func(t *task) bool {
		return t.err != nil || !keep(t)
	})
}

// readSource supplies the source's state for tasks that no event has given one.
func (c *copier) readSource(ctx context.Context, tasks []*task) {
	var kept atomic.Int64
	var anyDiffers atomic.Bool
	keep := func(t *task, v client.Values) {
		if kept.Load() >= maxSourceBytes {
			t.err = postponed{}
			return
		}
		for _, data := range v.All {
			kept.Add(int64(len(data)))
		}
		t.source = &v
		if _, isEqual := compare(v, t.target); !isEqual {
			anyDiffers.Store(true)
		}
	}
	// Judging by the values so far, each wave fits, so that few values cross the link in vain.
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
	var unknown unknownPartitions
	var err error
	if anyDiffers.Load() && !c.isDryRun {
		unknown, err = c.guard.check(ctx)
	}
	for _, t := range filter(tasks, func(*task) bool { return true }) {
		t.err = cmp.Or(err, unknown.errorFor(t.key))
		if t.err == nil {
			c.remember(t)
		}
	}
}

// write gives each key the values that its task wants.
func (c *copier) write(ctx context.Context, tasks []*task) {
	ctx, cancel := context.WithTimeout(ctx, c.target.Timeout)
	defer cancel()
	var singles errgroup.Group
	singles.SetLimit(concurrentWrites)
	var puts []*task
	for _, t := range tasks {
		if !c.isLinearizable && len(t.want) > 0 {
			puts = append(puts, t)
			continue
		}
		singles.Go(func() error {
			t.noteWrite(c.writeSingle(ctx, t))
			return nil
		})
	}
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
	_ = singles.Wait() // the tasks have the errors
}

func (c *copier) writeSingle(ctx context.Context, t *task) (err error) {
	isUnchanged := client.IfRevision(t.target.revision)
	switch {
	case !c.isLinearizable:
		_, err = c.target.Delete(ctx, t.key,
			client.WriteOptions{Strict: true, Context: t.target.context})
	case len(t.want) == 0:
		err = c.target.DeleteIf(ctx, t.key, isUnchanged)
	default:
		_, err = c.target.PutIf(ctx, t.key, t.want[0].data, isUnchanged,
			client.WriteOptions{Expires: t.want[0].expires})
	}
	return err
}

// noteWrite records the result of a write. A failed condition is routine with two processes.
func (t *task) noteWrite(err error) {
	switch {
	case errors.Is(err, client.ErrCondition):
		t.err = postponed{}
	case err != nil:
		t.err = fmt.Errorf("write the target: %w", err)
	}
}
