package frontend

import (
	"bytes"
	"context"
	"errors"
	"time"

	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/replication/access"
	"kvd/replication/client"
)

// This file has the command loop that the Redis and memcached front ends share. A Protocol parses
// commands and formats replies, an Executor runs them on the store, and a Pipeline drives both. A
// key command is one that reads or writes keys, and consecutive ones form a Batch.
//
// The code here may block, and runs on a goroutine of the connection. An event loop, which serves
// many connections (see package tcp), uses eventloop.go instead, and leaves to Serve what it cannot
// complete without blocking.

const (
	// MaxPipeline is the maximum number of commands that are parsed before they are executed.
	MaxPipeline = 256
	// MaxBatchBytes ends a batch whose replies, or whose data read or written, exceed it.
	MaxBatchBytes = 1 << 20
	// MaxKeptKeyBytes is the size of the largest buffer of keys that a connection reuses.
	MaxKeptKeyBytes = 8 << 10
	// StallTime is how long a failed batch must have taken to count as a stall.
	StallTime = 500 * time.Millisecond
)

// ErrStalled protects a pipeline from a store that fails slowly, as a cluster without a quorum
// does. If each command waited for its own failure, the client would time out and resend the
// pipeline while the node is still executing it. So after one slow failure, the commands that have
// already been parsed fail with this error.
var ErrStalled = errors.New("not executed: an earlier command of the pipeline failed")

// MayStall reports whether later commands are likely to fail like one that has failed with err. On
// a full disk they are not, because reads and deletes succeed.
func MayStall(err error) bool { return !errors.Is(err, client.ErrDiskFull) }

// WorseFailure returns the one of two errors that matters more to the later commands. Either may be
// nil.
func WorseFailure(a, b error) error {
	if a == nil || (b != nil && (exceedsLimit(a) || !MayStall(a)) && !exceedsLimit(b)) {
		return b
	}
	return a
}

// Protocol is the part of a session that is specific to a front end. R is a parsed command.
type Protocol[R any] interface {
	// Gather replaces Pipeline.Requests with the commands that have arrived, waiting for at least
	// one. The commands that precede an error are still executed.
	Gather() error
	// Input returns the buffer from which Gather parses.
	Input() *tcp.Buffer
	// ReportReadError replies with the error that ends the session, if the client can act on it.
	ReportReadError(err error)
	// CountAuthorized returns how many of the first commands the caller may execute, and the
	// refusal of the next one. scope is the result of Caller.Scope.
	CountAuthorized(reqs []R, scope access.Scope) (n int, refusal error)
	// IsBatched reports whether r is a key command that may run in a batch now.
	IsBatched(r *R) bool
	// ExecuteOne executes any other command.
	ExecuteOne(r *R)
	// IsPlain reports whether a key command is short enough for an event loop, and usually needs
	// only one request for each key, like a blind write; see TxnOptions.IsPlain.
	IsPlain(r *R) bool
	// BeginBatch returns the batch for authorized key commands. A session has one at a time.
	BeginBatch(reqs []R) Batch
	// EndBatch returns how many of these commands are complete. An error is a failure that has no
	// reply, and can be reported only by disconnecting.
	EndBatch() (done int, err error)
	// Deny replies to the first of reqs with a refusal. Its error is like that of EndBatch.
	Deny(reqs []R, refusal error) error
}

// Batch is a sequence of pipelined key commands. The Executor executes a non-empty prefix of them,
// either with Transact, with ListReads and View, or with Command and Complete.
type Batch interface {
	// Meter returns the meter that accounts for the memory that the commands use.
	Meter() *memory.Meter
	// Transact executes a prefix of the commands in one native transaction, and writes the replies.
	Transact() error
	// KeepFirst drops all commands but the first, and reports whether there were others. It does
	// nothing if the commands must be atomic.
	KeepFirst() bool

	// ListReads adds the keys of the first commands to list, as far as each of them only reads one
	// key, or several independently. It reports whether no other command ends the list. Len must be
	// greater than 1.
	ListReads(list *ReadList) (isWhole bool)
	// View executes a prefix of the listed commands in t, and writes the replies. It stops at a
	// step that fails with localtxn.ErrWouldBlock, and reports whether it has executed any.
	View(t Txn) bool

	// Len returns how many units of execution Command can return. A MULTI is one.
	Len() int
	// Command returns the unit at index i. It is called in order, and at most once for each index.
	// The function Command.Do (command.go) may be called for a unit whose effects are then
	// discarded, or concurrently with that of other units.
	Command(i int) Command
	// Complete writes the replies of the first units, which have ended with the given errors, and
	// returns the size of those replies.
	Complete(errs []error) (replyBytes int)

	// Fail replaces the replies with err.
	Fail(err error)
	// Failure returns an error of the store with which a command has failed, or nil; see
	// WorseFailure.
	Failure() error
	// Writes reports whether any command may write, and OnlyDeletes whether all that do only delete
	// data or change its expiry.
	Writes() bool
	OnlyDeletes() bool
}

// Executor is package executor, as a Pipeline sees it. One call of Run is a step of the pipeline,
// and its stride limits how many commands or keys of the batch it takes. Each step returns the
// stride for the next, and the time that its slowest command took.
type Executor interface {
	// Run executes or fails a non-empty prefix of b.
	Run(ctx context.Context, b Batch, s Stride) (next Stride, slowest time.Duration)
	// Prepare is the beginning of Run for an event loop. It neither blocks nor accesses the store.
	// It returns nil unless each command of the prefix is one request to a cluster.
	Prepare(ctx context.Context, b Batch, s Stride) Group
	// KeepsOrder reports whether the commands of a connection take effect in order, on any keys.
	KeepsOrder() bool
	// HasNativeTxns reports whether Run currently uses the transactions of a standalone node.
	HasNativeTxns() bool
}

// Pipeline is the command loop of one connection. It executes the commands that have arrived in
// order, consecutive key commands in batches, and then sends their replies together.
type Pipeline[R any] struct {
	*tcp.Conn
	Requests  []R   // parsed commands that await execution
	ReadErr   error // the error that an event loop met after Requests, for Serve to handle
	IsClosing bool  // close the connection after sending the replies

	protocol   Protocol[R]
	executor   Executor
	caller     *Caller
	out        *[]byte // the protocol's buffer of replies that have not been sent
	hasStalled bool    // see ErrStalled
	hasOffered bool    // see postponed.go
	refusal    refusal
	stride     Stride  // for the next step of the executor
	started    started // the batch that an event loop has started, if any; see eventloop.go
	admission  access.Admission
}

// NewPipeline returns the command loop for a protocol that appends its replies to *out.
func NewPipeline[R any](c *tcp.Conn, x Executor, protocol Protocol[R], caller *Caller,
	out *[]byte) Pipeline[R] {
	return Pipeline[R]{Conn: c, protocol: protocol, executor: x, caller: caller, out: out,
		stride: Stride{Width: MaxConcurrent}}
}

// Serve implements tcp.Session. It first executes any commands that an event loop has left.
func (p *Pipeline[R]) Serve() (isIdle bool) {
	defer p.endWrites() // also after a panic
	for err := p.ReadErr; err != tcp.ErrIdle; err = p.protocol.Gather() {
		// The input may have ended with the rest of a refused command, which was only discarded.
		p.refusal.endAt(p.protocol.Input().StarvedAt())
		p.executeAll()
		// Another command at the end, such as SELECT, may have stopped the parser early.
		n := len(p.Requests)
		prefersLongSteps := p.stride.PrefersLongSteps && n > 1 &&
			p.protocol.IsBatched(&p.Requests[n-1])
		p.reset()
		if err != nil {
			p.IsClosing = true
			p.protocol.ReportReadError(err)
		}
		p.Client.NoteExecuted()
		if p.refusal.err != nil && !p.IsClosing {
			p.refusal.extend(p.protocol.Input())
		}
		if p.sendReplies() != nil || p.IsClosing {
			return false
		}
		if prefersLongSteps && p.refusal.err == nil {
			p.protocol.Input().ReadBulk()
		}
	}
	p.refusal = refusal{}
	return true
}

// executeAll executes Requests in order, until they are done or the session has to close.
func (p *Pipeline[R]) executeAll() {
	if len(p.Requests) > 0 {
		p.Client.BeginWait()
	}
	if p.started.batch != nil {
		p.finishStarted()
	}

	_ = p.sendIfLarge() // it sets IsClosing
	if len(p.Requests) > 0 && !p.admit() {
		p.IsClosing = true
	}

	for reqs := p.Requests; len(reqs) > 0 && !p.IsClosing; {
		n := 0
		for n < len(reqs) && p.protocol.IsBatched(&reqs[n]) {
			n++
		}
		if n == 0 {
			if p.beforeStep() != nil {
				break
			}
			p.beginWrites()
			p.protocol.ExecuteOne(&reqs[0])
			p.settle()
			_ = p.sendIfLarge() // it sets IsClosing
		} else if p.ExecuteBatches(reqs[:n]) != nil {
			p.IsClosing = true
		}
		reqs = reqs[max(n, 1):]
	}

	if len(p.Requests) > 0 { // one of them may have authenticated the client
		p.admit()
	}
}

// beginWrites must precede each authorization. A change of the users then waits for the commands
// until their replies are sent; see access.Admission.
func (p *Pipeline[R]) beginWrites() {
	p.endWrites()
	p.admission = p.caller.Admit()
}

func (p *Pipeline[R]) endWrites() {
	p.admission.End()
	p.admission = access.Admission{}
}

// reset forgets the effects of the executed commands on the rest of their pipeline.
func (p *Pipeline[R]) reset() {
	p.hasStalled = false
	p.stride = p.stride.atNextPipeline()
	p.Memory.Resume()
}

// Shrink is the part of tcp.Session.Shrink that all protocols share.
func (p *Pipeline[R]) Shrink() {
	p.withdrawReplies()
	p.Requests = tcp.KeepSmall(p.Requests)
	*p.out = tcp.KeepSmall(*p.out)
}

// admit is called when commands have arrived. At the connection limit, the node closes anonymous
// connections to make room for new ones; see package connlimit. admit exempts the connection of an
// authenticated client from that, by marking it as in use (tcp.Conn.Use). It returns false if the
// connection has been closed already, in which case the commands must not be executed.
func (p *Pipeline[R]) admit() bool {
	return p.IsInUse() || !p.caller.IsAuthenticated() || p.Use()
}

// ExecuteBatches authorizes and executes key commands, and sends their replies whenever those are
// large. It stops at an error of Protocol.EndBatch or of the connection.
//
// A client that reads its replies slowly can postpone the rest of its pipeline, so the remaining
// commands are authorized again if the caller's rights may have changed since the last batch.
func (p *Pipeline[R]) ExecuteBatches(reqs []R) error {
	var checked access.Scope
	for authorized := 0; len(reqs) > 0; {
		if err := p.beforeStep(); err != nil {
			return err
		}

		var refusal, err error
		p.beginWrites()
		if scope := p.caller.Scope(); authorized == 0 || !scope.Confirms(checked) {
			authorized, refusal = p.protocol.CountAuthorized(reqs, scope)
			checked = scope
		}

		done := 1
		if authorized > 0 {
			p.Run(p.protocol.BeginBatch(reqs[:min(authorized, p.stride.maxBatch())]))
			done, err = p.protocol.EndBatch()
			authorized -= done
			p.stride.advance(done)
		} else {
			p.NoteDenial(refusal)
			err = p.protocol.Deny(reqs, refusal)
		}

		if err == nil {
			err = p.sendIfLarge()
		}
		if err != nil {
			return err
		}
		reqs = reqs[done:]
	}

	return nil
}

// Run executes or fails a prefix of b.
func (p *Pipeline[R]) Run(b Batch) {
	if p.hasStalled {
		p.Finish(b, ErrStalled)
		return
	}
	if p.refusal.appliesTo(b) && (!b.KeepFirst() || p.refusal.appliesTo(b)) {
		p.Finish(b, p.refusal.err)
		return
	}
	next, slowest := p.executor.Run(p.Context, b, p.stride)
	p.endStep(b, next, slowest)
}

// endStep is called after each step of the executor. It records the next stride, releases memory,
// and notes whether the step has failed slowly enough to count as a stall.
func (p *Pipeline[R]) endStep(b Batch, next Stride, slowest time.Duration) {
	p.stride = next
	p.settle()
	// A timeout for memory is not a stall, because small commands still succeed; see ErrStalled.
	if err := b.Failure(); err != nil {
		p.NoteFailure(err)
		isSlow := slowest >= StallTime && MayStall(err) && !p.Memory.HasTimedOut()
		p.hasStalled = p.hasStalled || isSlow
	}
}

// Finish completes a batch whose transaction has returned err.
func (p *Pipeline[R]) Finish(b Batch, err error) {
	if err != nil {
		b.Fail(err)
	}
	if IsInDoubt(err) {
		p.NoteFailure(err)
	}
	p.settle()
}

// settle releases the memory that was reserved for the commands that have run. A reply buffer that
// exceeds FreeBytes, the size that needs no reservation, stays reserved.
func (p *Pipeline[R]) settle() {
	if len(*p.out) > p.FreeBytes {
		p.Memory.Set(cap(*p.out))
		return
	}
	if cap(*p.out) > 2*p.FreeBytes { // a large reply has been discarded
		*p.out = bytes.Clone(*p.out)
	}
	p.Memory.Set(0)
}

// sendReplies sends the buffered replies. If commands are postponed, it keeps the last bytes.
func (p *Pipeline[R]) sendReplies() (err error) {
	p.endWrites()
	p.withdrawReplies()
	p.AllowQueue(p.caller.IsAuthenticated())
	if p.Client.IsPostponed() && !p.IsClosing && !p.IsOnLoop() {
		return p.sendAllButProbes()
	}
	*p.out, err = p.Send(*p.out)
	return err
}

// sendIfLarge bounds the reply buffer. It ends the session if the replies cannot be sent.
func (p *Pipeline[R]) sendIfLarge() (err error) {
	if len(*p.out) > p.FreeBytes {
		err = p.sendReplies()
		p.IsClosing = p.IsClosing || err != nil
	}
	return err
}
