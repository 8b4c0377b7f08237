// Package memory reserves the memory of Redis and memcached commands from the node's budget.
//
// A command often learns how much it needs only while it runs, under a lock of the store or on an
// event loop, where it must not wait. It therefore reports its use to a [Meter], which reserves
// without waiting. If that fails, the command is aborted before it commits, and [Meter.Retry] waits
// for the memory and runs it again. A refused command has thus written nothing.
//
// A nil *Reservation has no limit.
package memory

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"kvd/lsm/budget"
	"kvd/lsm/kv"
	"kvd/replication/wire"
)

// ErrShort aborts an attempt of a command whose Meter is short of memory. It matches
// budget.ErrExhausted, but is a distinct value, by which Retry recognizes an attempt to repeat.
var ErrShort = fmt.Errorf("%w", budget.ErrExhausted)

// The copies of a written value that a reservation accounts for.
const (
	// WriteCopies are its stored form, and its copy in the engine's batch.
	WriteCopies = 2
	// ReplicationCopies are the additional ones in the messages of a cluster.
	ReplicationCopies = 5
)

// Reservation is the memory of the commands that a connection is running, and of their replies. It
// is safe for concurrent use.
type Reservation struct {
	account *budget.Account // the connection's part of the node's budget
	lease   budget.Lease    // the reserved bytes, which it takes from account in chunks
	// hasTimedOut is set when a command has waited for memory in vain. Later commands then do not
	// wait until Resume is called, so that a pipeline does not time out once for each command.
	hasTimedOut atomic.Bool
}

// NewReservation returns an empty Reservation.
func NewReservation(account *budget.Account) *Reservation {
	if account == nil {
		return nil
	}
	r := &Reservation{account: account}
	r.lease.Reset(account)
	return r
}

// Context returns a context for requests whose responses the node adds to the Reservation.
func (r *Reservation) Context(ctx context.Context) context.Context {
	if r == nil {
		return ctx
	}
	return budget.WithLease(ctx, &r.lease)
}

// HasTimedOut reports whether a command has been refused since the last Resume.
func (r *Reservation) HasTimedOut() bool { return r != nil && r.hasTimedOut.Load() }

// Resume lets commands wait for memory again.
func (r *Reservation) Resume() {
	if r.HasTimedOut() {
		r.hasTimedOut.Store(false)
	}
}

// Set changes the Reservation to n bytes, which the caller has allocated already. It releases the
// rest, and never waits. No command may be running.
func (r *Reservation) Set(n int) {
	if r == nil {
		return
	}
	if n <= budget.FreeBytes { // the fixed cost of a connection includes that much
		r.lease.Release()
		return
	}
	// The bytes are charged first, because the release would otherwise grant them to waiting
	// commands.
	r.account.Charge(int64(n))
	r.lease.Release()
	r.adopt(n)
}

// adopt moves n bytes that the account holds into the lease.
func (r *Reservation) adopt(n int) {
	r.lease.Add(n)
	r.account.Release(int64(n))
}

// Meter is the memory of one command, or of a batch of commands that run in sequence. An attempt is
// one run of those commands. Before it allocates, the caller raises a field of Usage and calls
// Cover. What a Meter has reserved stays in its Reservation until Keep or Reservation.Set
// releases it.
type Meter struct {
	Reservation *Reservation
	Usage
	// Owner is told to drop what a failed attempt has allocated, before the Meter releases it.
	Owner interface{ DropAttempt() }

	covered int   // bytes taken from Reservation
	wanted  int   // the total that Cover has failed to reserve in this attempt, or 0
	refusal error // why it has failed
}

// Usage is what an attempt has allocated, in bytes. The parts grow independently of each other.
type Usage struct {
	Data    int // values that the command has read or computed
	Scratch int // decoded values of the current command
	Reply   int
	Script  int // the values of a running script
	Commit  int // the copies of written values in a cluster
}

// Total returns the sum of the parts.
func (u *Usage) Total() int { return u.Data + u.Scratch + u.Reply + u.Script + u.Commit }

// Begin starts an attempt.
func (m *Meter) Begin() {
	m.Usage = Usage{}
	m.wanted = 0
	m.refusal = nil
}

// Use adds n bytes to Data, and calls Cover.
func (m *Meter) Use(n int) bool {
	m.Data += n
	return m.Cover()
}

// ReserveReply sets Reply, and calls Cover.
func (m *Meter) ReserveReply(size int) bool {
	m.Reply = size
	return m.Cover()
}

// Cover reserves the Usage without waiting. After it has returned false, the attempt must fail with
// ErrShort.
func (m *Meter) Cover() bool { return m.cover(0) }

// CoverRead reserves n bytes that the store needs while it reads a value. They are not added to
// the Usage, so they can afterwards cover the value and the reply.
func (m *Meter) CoverRead(n int) error {
	m.cover(n)
	return m.Err()
}

// cover reserves the Usage and temporary more bytes. Once it has failed in an attempt, it only
// records the largest total, for which Retry then waits.
func (m *Meter) cover(temporary int) bool {
	total := m.Total() + temporary
	if m.wanted == 0 {
		if total <= m.covered {
			return true
		}
		const step = 512 // saves a pipeline of small commands most atomic operations
		more := max(total-m.covered, step)
		if m.Reservation == nil || m.Reservation.lease.TryAdd(more) {
			m.covered += more
			return true
		}
		m.refusal = m.Reservation.lease.Refusal(more)
	}
	m.wanted = max(m.wanted, total)
	return false
}

// Covered returns how many bytes the Meter has reserved.
func (m *Meter) Covered() int { return m.covered }

// Err returns ErrShort if Cover has failed in this attempt.
func (m *Meter) Err() error {
	if m.wanted > 0 {
		return ErrShort
	}
	return nil
}

// Refusal is Err for an attempt that is not repeated. Its error tells whether the command can ever
// fit; see budget.ErrTooLarge.
func (m *Meter) Refusal() error { return m.refusal }

// Retry calls attempt until it does not fail with ErrShort, and waits for the missing memory in
// between. After budget.MaxWait it fails with an error that matches budget.ErrExhausted, and much
// sooner if the command can never fit; see budget.Account.Extend.
func (m *Meter) Retry(ctx context.Context, attempt func() error) error {
	err := attempt()
	if err == nil || m == nil || !errors.Is(err, ErrShort) {
		return err
	}

	// Keep the error of the first attempt, which alone tells whether the command can ever fit. The
	// responses of the store stay reserved from one attempt to the next, so later attempts
	// overstate the need.
	refusal := cmp.Or(m.refusal, err)
	timeout := budget.MaxWait
	if m.Reservation.HasTimedOut() {
		timeout = 0
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	for errors.Is(err, ErrShort) && m.wanted > 0 {
		if cause := m.await(ctx); cause != nil {
			m.Reservation.hasTimedOut.Store(true)
			// The first attempt may have stopped early because the node was busy. Without responses
			// of the store, a later one does not overstate the need.
			if errors.Is(cause, budget.ErrTooLarge) && m.Reservation.lease.IsEmpty() {
				return cause
			}
			return refusal
		}
		err = attempt()
		if ctx.Err() != nil && errors.Is(err, ErrShort) {
			return refusal
		}
	}

	// A command that is too large may get its own memory, and leave none for the store to serve its
	// reads. It then fails with an error that looks temporary, so report the real cause. An unknown
	// outcome must not be replaced, because a refusal means that nothing was written.
	isStarved := errors.Is(err, budget.ErrExhausted) || errors.Is(err, context.DeadlineExceeded)
	isInDoubt := errors.Is(err, kv.ErrInDoubt) || errors.Is(err, wire.ErrInDoubt)
	if isStarved && !isInDoubt && errors.Is(refusal, budget.ErrTooLarge) {
		return refusal
	}
	return err
}

// Keep ends the command, and changes its memory to n bytes.
func (m *Meter) Keep(n int) {
	if r := m.Reservation; r != nil {
		r.lease.Add(max(n-m.covered, 0))
		r.lease.Remove(max(m.covered-n, 0))
	}
	m.covered = n
	m.Begin()
}

// DropAttempt frees and releases all that the last attempt has allocated.
func (m *Meter) DropAttempt() {
	if m.Owner != nil {
		m.Owner.DropAttempt()
	}
	m.Keep(0)
}

// await reserves what the last attempt has wanted. The Meter holds nothing meanwhile, so that
// commands rarely wait for each other. Responses of the store stay reserved until Reservation.Set.
func (m *Meter) await(ctx context.Context) error {
	r := m.Reservation
	wanted := m.wanted
	m.DropAttempt()
	if err := r.account.Extend(ctx, 0, int64(wanted)); err != nil {
		return err
	}
	r.adopt(wanted)
	m.covered = wanted
	return nil
}
