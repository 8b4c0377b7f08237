package executor

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/budget"
)

const (
	// largeBytes is the size above which a value is large.
	largeBytes = 128 << 10
	// largeWidth is the width below which the last values of a connection were large; see
	// group.complete.
	largeWidth = frontend.MaxBatchBytes / 2 / largeBytes
	// largeWindowBytes is half of the queue to a peer, which carries the values for other members
	// too.
	largeWindowBytes = 4 << 20
	// maxTurn limits a turn, so that a slow partition or a distant replica delays other reads only
	// briefly.
	maxTurn = 500 * time.Millisecond
)

// largeReads paces the plain reads of a cluster member while it serves large values.
//
// The frontend.Window counts requests, because the size of a value is unknown until it arrives. A
// few pipelines can thus request hundreds of megabytes. Peers drop the responses that exceed their
// queues, and the node refuses those that exceed its memory. If each group repeated all its failed
// reads, the flood would go on, and the groups would wait for the memory that each other's values
// hold. Four rules end it:
//
//   - A connection whose last values were large sends no reads at once. Each waits for its turn,
//     and the turns of all connections share largeWindowBytes. So does a read that has failed.
//   - After a flood, a pipeline of reads begins with a single one, which reveals their size.
//   - While a read waits, its group keeps no later one, because replies are sent in order; see
//     group.shed.
//   - Values that have arrived never wait for each other's memory; see plainCommand.tryFinish.
type largeReads struct {
	window  *semaphore.Weighted
	readers atomic.Int64 // the reads that have a turn, or wait for one
	values  atomic.Int64 // the large values that rounds in progress have read
	// hasFlooded means that a read has failed since large values began to arrive.
	hasFlooded atomic.Bool

	// Of the last large value that has arrived:
	bytes     atomic.Int64
	arrivedAt atomic.Pointer[time.Time]
}

func newLargeReads() *largeReads {
	return &largeReads{window: semaphore.NewWeighted(largeWindowBytes)}
}

// note records the size of a value that has arrived.
func (l *largeReads) note(bytes int) {
	if bytes <= largeBytes {
		return
	}
	if !l.areRecent() {
		l.hasFlooded.Store(false)
	}
	l.bytes.Store(int64(min(bytes, largeWindowBytes)))
	l.arrivedAt.Store(new(time.Now()))
}

// areRecent reports whether a large value has arrived within the lifetime of a request.
func (l *largeReads) areRecent() bool {
	at := l.arrivedAt.Load()
	return at != nil && time.Since(*at) < frontend.StoreTimeout
}

// isFlooded reports whether a read has failed beside the recent large values.
func (l *largeReads) isFlooded() bool { return l.hasFlooded.Load() && l.areRecent() }

// share returns how many reads one group may have waiting. It holds their values until the last has
// arrived, so it gets several only while no other group reads.
func (l *largeReads) share() int {
	if l.readers.Load() > 0 {
		return 1
	}
	return int(largeWindowBytes / l.bytes.Load())
}

// awaitTurn returns when a read may be sent, or ctx is done. The caller must call end.
func (l *largeReads) awaitTurn(ctx context.Context) (end func()) {
	l.readers.Add(1)
	bytes := l.bytes.Load()
	if l.window.Acquire(ctx, bytes) != nil {
		bytes = 0 // the read goes ahead, and meets its own timeout if the store is at fault
	}

	release := sync.OnceFunc(func() { l.window.Release(bytes) })
	timer := time.AfterFunc(maxTurn, release)
	return func() {
		timer.Stop()
		release()
		l.readers.Add(-1)
	}
}

// expectsLargeValues reports whether the reads of the group must wait for their turns.
func (g *group) expectsLargeValues() bool {
	return g.stride.Width < largeWidth && g.x.cluster != nil && g.x.large.areRecent()
}

// probes reports whether the group should send only its first read. It does at the beginning of a
// pipeline, where it has the initial width.
func (g *group) probes() bool {
	isWrite := func(c frontend.Command) bool { return !c.Options.IsReadOnly }
	return g.x.large.isFlooded() && g.stride.Width == frontend.MaxConcurrent &&
		!slices.ContainsFunc(g.commands, isWrite)
}

// shed makes the reads that have failed wait for their turns, if large values are the likely cause.
// It removes from the round the reads that the group cannot afford meanwhile, which a later round
// or group repeats.
func (g *group) shed() {
	if g.x.cluster == nil || !g.x.large.areRecent() {
		return
	}

	// A write that is done commits the group to all commands before it; see needsAnotherRound.
	needed := g.prefix
	for i := range g.commands {
		if !g.commands[i].Options.IsReadOnly {
			needed = max(needed, i)
		}
	}

	first := slices.IndexFunc(g.plain, (*plainCommand).hasFailedRead)
	if first < 0 {
		return
	}

	if !g.plain[first].request.IsLarge { // it was sent
		g.x.large.hasFlooded.Store(true)
	}

	// The values before the first failed read become replies, which should not wait for it. Only
	// reads that were never sent may accompany it, because the others have met a flood.
	kept := first
	if g.expectsLargeValues() {
		kept += g.x.large.share()
	}
	for kept < len(g.plain) && g.plain[kept].index <= needed {
		kept++
	}
	kept = min(kept, len(g.plain))

	for _, p := range g.plain[kept:] {
		p.discard()
	}
	g.plain = g.plain[:kept]
	g.hasShed = true
	for _, p := range g.plain {
		p.needsTurn = p.hasFailedRead()
	}
}

// hasFailedRead reports whether p is a read that was not sent, was refused or has timed out.
func (p *plainCommand) hasFailedRead() bool {
	return p.txn.needs.IsReadOnly && !p.isFinished && !p.key.isRead &&
		(isOutage(p.err) || isAny(p.err, budget.ErrExhausted))
}

// discard releases the value and the reply of a read, and resets p.
func (p *plainCommand) discard() {
	budget.LeaseOf(p.group.ctx).Remove(len(p.key.was.Value))
	if meter := p.txn.needs.Meter; meter != nil {
		meter.DropAttempt()
	}
	p.reset()
}

// isPlainRead reports whether a chain begins with a plain read.
func (g *group) isPlainRead(c *chain) bool {
	first := &g.commands[c.indexes[0]]
	return first.Options.IsPlain && first.Options.IsReadOnly && len(first.Keys) == 1
}

// readAlone executes the plain read at the beginning of a chain, in its turn.
func (g *group) readAlone(c *chain) error {
	p := newPlainCommand(g)
	defer p.reset()
	p.assign(c.indexes[0])
	p.needsTurn = true
	return p.finish()
}

// readInTurn reads the key, and gives the result to p as receive does.
func (p *plainCommand) readInTurn() {
	g := p.group
	t := &p.txn
	waiting, cancel := context.WithTimeout(g.ctx, frontend.StoreTimeout/2)
	defer cancel()
	defer g.x.large.awaitTurn(waiting)()

	defer t.connect().close()
	for isSlow := true; isSlow && t.ctx.Err() == nil; {
		began := time.Now()
		t.readErr = nil
		t.source.load(&p.key, false)
		// The store gives up soon if replicas do not respond. But they are only slow while they
		// work off a flood, whereas those that are known to be down fail a read at once.
		isSlow = isOutage(t.readErr) && time.Since(began) >= firstReadTimeout*3/4
	}
	t.isOffline = true
	p.err = t.readErr
	p.noteValue()
}

// noteValue counts the value that p has read until reset, if it is large.
func (p *plainCommand) noteValue() {
	if size := len(p.key.was.Value); size > largeBytes {
		p.hasLargeValue = true
		p.group.x.large.values.Add(1)
		p.group.x.large.note(size)
	}
}
