package executor

import (
	"context"
	"errors"
	"time"

	"kvd/cmd/kvd/internal/abandon"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/lsm/budget"
	"kvd/replication/client"
	"kvd/replication/localtxn"
	"kvd/replication/wire"
)

const (
	// maxPlainBytes limits a written value, because other connections wait while it is copied.
	maxPlainBytes = 16 << 10
	// firstReadTimeout is the time that client.ClusterClient gives the first attempt of a local
	// read. A read whose message was dropped is thus repeated well before its deadline.
	firstReadTimeout = 1600 * time.Millisecond
)

// plainCommand is a command on one key that usually needs a single request to the store: a read, or
// a blind put (see frontend.TxnOptions.IsPlain). It belongs to a group, the pipelined commands of
// one client that run concurrently; see group.go. Its steps are:
//
//  1. prepare builds the request. For a write, it runs the command to find out the value.
//  2. The request is sent with Store.Start, which does not block, and receive gets the response.
//  3. For a read, tryFinish runs the command on the value that has arrived.
//  4. If the command needs more, finish continues with the store's blocking methods. They make all
//     further attempts, and read the pages of a large hash.
type plainCommand struct {
	group   *group
	index   int // in group.commands
	txn     eachKey
	key     entry
	request frontend.Request

	err        error
	isFinished bool // err is final

	needsTurn     bool // see largeReads
	hasLargeValue bool // see noteValue
	releasedBytes int  // the size of a large value that its reply has replaced
}

func newPlainCommand(g *group) *plainCommand {
	p := &plainCommand{group: g}
	p.request.Done = p.receive
	return p
}

// reset drops the references to the last command, and keeps the buffers for the next one.
func (p *plainCommand) reset() {
	if p.hasLargeValue {
		p.group.x.large.values.Add(-1)
	}
	p.txn = eachKey{txn: p.txn.emptied()}
	p.key = entry{}
	p.request.Op = wire.Op{}
	p.request.Lease = nil
	p.request.Writer = nil
	p.request.IsLarge = false
	p.needsTurn = false
	p.hasLargeValue = false
	p.releasedBytes = 0
	p.err = nil
	p.isFinished = false
}

// assign makes p the command at an index of its group, which it returns.
func (p *plainCommand) assign(index int) *frontend.Command {
	g := p.group
	c := &g.commands[index]
	p.index = index
	p.key.key = c.Keys[0]
	p.txn.init(g.ctx, g.x, c.Options)
	p.txn.declared = &p.key
	return c
}

// prepare builds the request. It returns false unless it is a valid read, or a small blind put.
func (p *plainCommand) prepare(index int) bool {
	g := p.group
	t := &p.txn
	r := &p.request
	c := p.assign(index)

	if c.Options.IsReadOnly {
		r.Op = wire.Op{Kind: wire.KindRead, Key: p.key.key}
		r.Deadline = g.began.Add(firstReadTimeout)
		r.Lease = budget.LeaseOf(g.ctx)
		r.IsLarge = g.expectsLargeValues() || (len(g.plain) > 0 && g.probes())
		return r.Op.Check() == nil
	}

	// The transaction is offline, which means that it may send no reads (see eachKey). A write that
	// needs a read therefore fails here.
	if t.run(c.Do) != nil || len(t.writes) != 1 || !p.key.isBlindPut() {
		return false
	}

	o := p.key.options()
	r.Op = wire.Op{Kind: wire.KindWrite, Key: p.key.key, Value: p.key.next.Value,
		TTL: uint64(o.TTL.Milliseconds())}
	if !o.Expires.IsZero() {
		r.Op.Expires = uint64(o.Expires.UnixMilli())
	}

	r.Deadline = g.began.Add(frontend.StoreTimeout)
	r.Writer = abandon.ConnOf(g.ctx)
	return len(r.Op.Value) <= maxPlainBytes && r.Op.Check() == nil
}

// receive records the response. It runs on a goroutine of the node and must not block, so the reply
// to the client is written later, once the group has resumed its waiter.
func (p *plainCommand) receive(h localtxn.Held, err error) {
	g := p.group
	isRead := p.txn.needs.IsReadOnly
	if !isRead {
		err = writeError(err)
	}

	p.err = err
	switch {
	case err != nil:
		mayBeFlood := g.x.large.areRecent() && p.hasFailedRead() // see largeReads
		p.isFinished = !mayBeFlood && !mayRepeat(err, isRead, time.Since(g.began))
	case isRead:
		p.key.was = h
		p.key.isRead = true
		p.noteValue()
	default:
		p.key.report(h.Version)
		p.isFinished = true
	}

	// The window limits the requests that the node has in flight; see group. A failed request may
	// be repeated, so it keeps its part of the window.
	if err == nil {
		g.releasePart(g.x.window.Plain)
	}
	if g.pending.Add(-1) == 0 {
		g.waiter.Resume()
	}
}

// mayRepeat reports whether a request gets further attempts after its first has failed. A write
// does only if it was certainly not applied.
func mayRepeat(err error, isRead bool, elapsed time.Duration) bool {
	switch {
	case frontend.IsInDoubt(err):
		return false
	case has[*client.UnavailableError](err):
		isSlowRead := isRead && elapsed >= firstReadTimeout*3/4 // it may only need more time
		return elapsed < frontend.UnavailableTimeout || isSlowRead
	}
	return isOutage(err) || isAny(err, rejectionErrors...)
}

// tryFinish runs a read whose value has arrived. It returns false if the command needs finish.
//
// Large values that wait for the memory of their replies could fill the budget, and would then wait
// for each other. Unless a value is the only one, its reply is therefore charged without a check,
// and the value is released as soon as the command has run. That does not block, so few replies
// exceed the budget at a time.
func (p *plainCommand) tryFinish() bool {
	if p.err != nil {
		return false
	}

	meter := p.txn.needs.Meter
	size := len(p.key.was.Value)
	if !p.hasLargeValue || p.group.x.large.values.Load() == 1 || meter == nil {
		return p.run()
	}

	const copies = 3 // the command counts the value again, and the buffer of its reply has slack
	meter.Keep(copies * size)
	if !p.run() {
		meter.DropAttempt()
		return false
	}

	meter.Keep(max(meter.Total()-size, size))
	budget.LeaseOf(p.group.ctx).Remove(size)
	p.key.was.Value = nil
	p.releasedBytes = size
	return true
}

// run runs a read without further requests or waits, and reports whether its outcome is final.
func (p *plainCommand) run() bool {
	p.err = p.txn.run(p.group.commands[p.index].Do)
	return p.txn.readErr == nil && !errors.Is(p.err, memory.ErrShort)
}

// finish repeats a refused request, makes further reads, or waits for the memory of a reply. It may
// have waited long for the other requests of its group. A read still gets another attempt then, but
// a write does not, because its client may have given up.
func (p *plainCommand) finish() error {
	g := p.group
	t := &p.txn
	began := g.began
	if p.needsTurn {
		p.readInTurn()
		if p.err != nil || p.tryFinish() {
			return p.err
		}
		began = time.Now()
	}

	elapsed := time.Since(began)
	left := frontend.StoreTimeout - elapsed
	if t.needs.IsReadOnly {
		left = max(left, firstReadTimeout)
	} else if !mayRepeat(p.err, false, elapsed) {
		return p.err
	}

	ctx, cancel := context.WithTimeout(client.AfterAttempt(g.ctx, began), left)
	defer cancel()

	if ctx.Err() != nil {
		return p.err
	}

	t.ctx = ctx
	t.isOffline = false
	if !t.needs.IsReadOnly {
		return writeError(t.send(&p.key))
	}

	c := &g.commands[p.index]
	err := t.needs.Meter.Retry(t.parent, func() error { return t.attempt(c.Do) })
	if err == errConflict { // a large hash has changed while its pages were read
		return g.x.execute(g.ctx, c)
	}
	return err
}
