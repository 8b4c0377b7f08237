package redis

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/redis/resp"
	"kvd/cmd/kvd/internal/script"
	"kvd/lsm/kv"
	"kvd/replication/localtxn"
)

// batch is a sequence of pipelined key commands and their replies, or the commands of one MULTI. It
// implements frontend.Batch. A standalone node executes it with Transact, and a cluster with
// Command and Complete in parts.go. A pipeline may be executed only in part; the session then
// starts another batch with the remaining commands.
type batch struct {
	server        *Server
	ctx           context.Context
	call          call // the request that is being executed
	reqs          []request
	w             *resp.Writer
	meter         *memory.Meter // the same as w.Memory
	start         int           // offset of the batch's replies in w.Out
	done          int           // number of requests that have a reply
	isTransaction bool          // reqs are the commands between MULTI and EXEC
	watched       []watched     // the keys of WATCH, for a MULTI
	isStale       bool          // a watched key has changed, so nothing was executed
	err           error         // why the batch, or one of its parts, has failed

	reads   int    // the requests that ListReads has listed
	failure error  // see frontend.Batch
	parts   *parts // set from the first call of Command until Complete
}

// watched is a key and its revision at the time of WATCH.
type watched struct {
	key      []byte
	revision uint64
}

func (b *batch) Writes() bool {
	return slices.ContainsFunc(b.reqs, func(r request) bool { return r.flags&writes != 0 })
}

func (b *batch) Meter() *memory.Meter { return b.meter }

// KeepFirst reduces a pipeline to its first command, and reports whether there were others. The
// executor calls it to run that command alone, for example if the disk has no room for all writes.
func (b *batch) KeepFirst() bool {
	if b.isTransaction || len(b.reqs) == 1 {
		return false
	}
	b.reqs = b.reqs[:1]
	b.done = 0
	return true
}

func (b *batch) OnlyDeletes() bool {
	return !slices.ContainsFunc(b.reqs, func(r request) bool {
		return r.flags&(writes|loose) == writes && r.name != "getdel" && r.name != "hdel"
	})
}

func (b *batch) Failure() error { return b.failure }

// noteFailure records err for Failure.
func (b *batch) noteFailure(err error) {
	if isStoreFailure(err) {
		b.failure = frontend.WorseFailure(b.failure, err)
	}
}

// needs returns the requirements of the requests for their transaction. They follow from the flags
// of the commands, such as loose, plain and timed, which command.go defines.
func (b *batch) needs() frontend.TxnOptions {
	var union flags
	needsSnapshot := b.isTransaction
	for i := range b.reqs {
		r := &b.reqs[i]
		union |= r.flags
		needsSnapshot = needsSnapshot || (r.keys.last < 0 && len(r.args) > 2) // several keys
	}

	isReadOnly := union&(writes|linearizable) == 0 && len(b.watched) == 0
	atomicity := frontend.AtomicityEachKey
	switch {
	case union&(scripted|isolated) != 0 || len(b.watched) > 0:
		atomicity = frontend.AtomicityRequired
	case union&atomicWrite != 0:
		atomicity = frontend.AtomicityPreferred
	case isReadOnly && !needsSnapshot:
		atomicity = frontend.AtomicityNone
	}

	isSingle := len(b.reqs) == 1 && !b.isTransaction
	isPlainRead := isReadOnly && union&(scripted|timed) == 0
	return frontend.TxnOptions{
		Atomicity:        atomicity,
		IsReadOnly:       isReadOnly,
		IsPlain:          (union&plain != 0 || isPlainRead) && isSingle,
		AllowsBlindWrite: union&loose != 0 && isSingle,
		IsScript:         union&scripted != 0,
		IsLinearizable:   union&linearizable != 0,
		IgnoresValues:    union&valueless != 0 && isSingle,
		HasShortReply:    isSingle && b.reqs[0].hasShortReply(),
		Meter:            b.meter,
		IsWatched:        len(b.watched) > 0,
	}
}

// hasShortReply reports whether r is a write whose reply cannot be large.
func (r *request) hasShortReply() bool {
	isGet := func(arg []byte) bool { return bytes.EqualFold(arg, []byte("get")) }
	if r.name == "set" && len(r.args) > 3 && slices.ContainsFunc(r.args[3:], isGet) {
		return false
	}
	return r.flags&(writes|returning|scripted) == writes
}

// Transact runs the requests in one transaction, unless a watched key has changed or cannot be
// read.
func (b *batch) Transact() error {
	err := b.server.executor.Transact(b.ctx, b.needs(), b.attempt)
	if err == script.ErrSlow {
		err = b.finishSlowScript()
	}
	return err
}

// attempt is the body of the transaction, which runs again for each retry.
func (b *batch) attempt(t frontend.Txn) error {
	b.discardReplies()
	b.isStale = slices.ContainsFunc(b.watched, func(w watched) bool {
		return t.Revision(w.key) != w.revision
	})
	if err := t.Step(); err != nil || b.isStale {
		return err
	}
	return b.work(t)
}

func (b *batch) discardReplies() {
	b.w.Out = b.w.Out[:b.start]
	b.w.Full = false
}

// DropAttempt implements the Owner of a memory.Meter.
func (b *batch) DropAttempt() {
	b.discardReplies()
	b.w.Out = bytes.Clone(b.w.Out) // frees the capacity that the discarded replies have used
	b.call.Txn = nil
}

// work executes the requests in the transaction t. It stops early at a request that would block
// (localtxn.ErrWouldBlock), lacks memory or exceeds a limit of t, or when the batch is full.
// It starts over on each call, because the transaction may be retried.
//
// Each request is one step of t. t.Step ends a step: if the step has failed, it discards only the
// writes of that step, and returns its error.
func (b *batch) work(t frontend.Txn) error {
	b.meter.Begin()
	b.meter.Owner = b
	b.call.Metered = frontend.Metered{Txn: t, Meter: b.meter}
	b.call.Writer = b.w
	b.call.keyBuf = b.call.keyBuf[:0]
	b.call.hits = 0
	b.call.misses = 0
	b.call.scriptUsage = script.Usage{}
	b.call.workBytes = 0
	b.call.isPipelined = !b.isTransaction
	defer func() {
		b.call.opened = openedSet{}
		b.call.edited = nil
	}()

	var began time.Time
	if b.isTransaction {
		began = time.Now()
	}

	for b.done = 0; b.done < len(b.reqs); {
		// In a cluster, the other commands on the hash tag wait for a MULTI. Only its reads would
		// notice the deadline, and it may have all its keys already.
		if b.isTransaction && time.Since(began) > frontend.StoreTimeout {
			return context.DeadlineExceeded
		}

		// Earlier commands may have left changes in decoded collections, which this request needs
		// in the store; see openedSet in opened.go. Saving them is a step of its own, so that a
		// failure of the request does not undo it. Without such collections, prepare cannot fail.
		hasOpened := len(b.call.opened.byKey) > 0
		if err := b.call.opened.prepare(&b.reqs[b.done], b.meter); hasOpened {
			if err = cmp.Or(t.Step(), err); err != nil {
				return err
			}
		}

		before := len(b.w.Out)
		hits := b.call.hits
		misses := b.call.misses
		err := b.step(t, &b.reqs[b.done])
		_, exceedsTxn := errors.AsType[*kv.BatchSizeError](err)
		if err == localtxn.ErrWouldBlock || err == script.ErrSlow || err == memory.ErrShort ||
			err == localtxn.ErrTooSlow || exceedsTxn {
			// The request remains unexecuted. A pipeline keeps the replies so far, but a MULTI
			// cannot end early, and a batch that has executed nothing must report why.
			// ErrWouldBlock is never reported: it occurs on an event loop, which leaves the
			// remaining requests to the connection's own goroutine.
			b.w.Out = b.w.Out[:before]
			b.call.hits = hits
			b.call.misses = misses
			if err != localtxn.ErrWouldBlock && (b.done == 0 || b.isTransaction) {
				return err
			}
			return nil
		}

		b.done++
		size := max(t.Bytes(), len(b.w.Out)-b.start, int(b.call.workBytes))
		switch isFull := size > frontend.MaxBatchBytes; {
		case b.isTransaction && (b.w.Full || b.call.workBytes > maxWorkBytes):
			return errTooLarge
		case b.isTransaction && err != nil && !isOwnError(err):
			return err
		case !b.isTransaction && isFull:
			return nil
		}
	}

	if !b.isTransaction { // each step has saved its collections
		return nil
	}
	err := b.call.opened.saveAll()
	return cmp.Or(t.Step(), err)
}

// step executes one request and writes its reply. If the request fails, step writes an error reply
// and returns the error.
func (b *batch) step(t frontend.Txn, r *request) error {
	start := len(b.w.Out)
	b.call.request = *r
	b.call.authorized = r
	b.call.nextKey = 0
	b.call.Metered.Writes = r.flags&writes != 0

	err := r.on(&b.call)
	// Decoded collections stay open between the commands of a MULTI. Any other command saves them.
	if b.isTransaction {
		err = cmp.Or(b.call.opened.settle(r, t), err)
	} else if len(b.call.opened.byKey) > 0 {
		err = cmp.Or(err, collectionError(b.call.opened.saveAll()))
		clear(b.call.opened.byKey)
	}

	if err == nil {
		b.call.renewDefaultTTL(t)
	}
	if b.meter.Err() != nil { // the command's own error may be a consequence
		b.w.Full = false
		err = memory.ErrShort
	}

	t.Fail(err)
	// A reply that is too large fails only its command. In a MULTI, work fails the whole batch.
	if b.w.Full && !b.isTransaction {
		b.w.Full = false
		t.Fail(errTooLarge)
	}

	err = t.Step()
	if err != nil {
		b.w.Out = b.w.Out[:start]
		b.w.Error(formatError(err))
	}
	return err
}

// Fail replaces the replies with err, after the batch has failed. For MULTI it only records err,
// which becomes the reply to EXEC.
func (b *batch) Fail(err error) {
	b.discardReplies()
	b.done = max(b.done, 1)
	b.call.hits = 0
	b.call.misses = 0 // a failed read is not a miss

	b.noteFailure(err)
	err = withBatchAdvice(err, b.reqs)
	b.err = err
	if b.isTransaction {
		return
	}

	text := formatError(err)
	for range b.done {
		b.w.Error(text)
	}
}
