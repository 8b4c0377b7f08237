package redis

import (
	"context"
	"errors"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/redis/resp"
	"kvd/replication"
)

// executor executes key commands. A standalone node combines many commands into one transaction. A
// cluster executes each command separately.
type executor interface {
	// run executes a prefix of the batch and records its length in b.done.
	run(ctx context.Context, b *batch) error
	// describe returns the cluster layout to report to clients, or nil if there is none.
	describe(ctx context.Context) (*cluster, error)
}

// batch is a sequence of pipelined key commands and their replies.
type batch struct {
	call          call // the request that is being executed
	reqs          []request
	w             *resp.Writer
	prefix        []byte
	done          int  // number of requests that have a reply
	isTransaction bool // reqs are the commands between MULTI and EXEC
	watched       []watched
	isStale       bool  // a watched key has changed, so nothing was executed
	err           error // why the batch as a whole failed

	hasStoreFailed bool // the reply of a request is a store failure
}

// watched is a key and its revision at the time of WATCH.
type watched struct {
	key      []byte
	revision uint64
}

// A batch ends when its replies, or the data that it has read or written, exceed maxBatchBytes.
const maxBatchBytes = 1 << 20

func (b *batch) writes() bool {
	return slices.ContainsFunc(b.reqs, func(r request) bool { return r.flags&writes != 0 })
}

// readsInOrder reports whether a request has to be ordered with all writes: it reads several keys,
// which must be a consistent snapshot, or the revision of a key.
func (b *batch) readsInOrder() bool {
	return slices.ContainsFunc(b.reqs, func(r request) bool {
		return r.keys.last < 0 && len(r.args) > 2 || r.flags&linearizable != 0
	})
}

// work executes the requests in the transaction t. It stops early at a request that would block
// (replication.ErrWouldBlock) or when the batch is full. It starts over on each call, because the
// transaction may be retried.
func (b *batch) work(t frontend.Txn) error {
	start := len(b.w.Out)
	b.call.Txn, b.call.Writer, b.call.prefix = t, b.w, b.prefix
	b.call.keyBuf = b.call.keyBuf[:0]
	for b.done = 0; b.done < len(b.reqs); {
		before := len(b.w.Out)
		err := b.step(t, &b.reqs[b.done])
		if err == replication.ErrWouldBlock {
			b.w.Out = b.w.Out[:before]
			return nil
		}
		b.done++
		_, isRefusal := errors.AsType[replyError](err)
		switch isEnough := max(t.Bytes(), len(b.w.Out)-start) > maxBatchBytes; {
		case b.isTransaction && b.w.Full:
			return errTooLarge
		case b.isTransaction && err != nil && !isRefusal:
			// A failure of the store aborts the transaction. A command's own error, such as
			// WRONGTYPE, fails only that command, as in Redis.
			return err
		case !b.isTransaction && isEnough:
			return nil
		}
	}
	return nil
}

// workIfUnchanged runs the requests unless a watched key has changed or cannot be read.
func (b *batch) workIfUnchanged(t frontend.Txn) error {
	b.isStale = slices.ContainsFunc(b.watched, func(w watched) bool {
		return t.Revision(w.key) != w.revision
	})
	if err := t.Step(); err != nil || b.isStale {
		return err
	}
	return b.work(t)
}

// step executes one request and writes its reply. If the request fails, step writes an error reply
// and returns the error.
func (b *batch) step(t frontend.Txn, r *request) error {
	start := len(b.w.Out)
	b.call.request = *r
	reserve := b.w.Reserve
	if r.flags&writes != 0 {
		b.w.Reserve = nil // a write must get its reply even if reply memory is exhausted
	}
	t.Fail(r.on(&b.call))
	b.w.Reserve = reserve
	if b.w.Full && !b.isTransaction {
		b.w.Full = false
		t.Fail(errTooLarge)
	}
	err := t.Step()
	if err != nil {
		b.w.Out = b.w.Out[:start]
		b.w.Error(formatError(err))
	}
	return err
}

// fail replaces the replies from offset start with err, after the batch has failed. For MULTI it
// only records err, which becomes the reply to EXEC.
func (b *batch) fail(start int, err error) {
	b.w.Out, b.w.Full = b.w.Out[:start], false
	b.done = max(b.done, 1)
	if b.err = err; b.isTransaction {
		return
	}
	text := formatError(err)
	for range b.done {
		b.w.Error(text)
	}
}

// standaloneExecutor executes commands in the linearizable bucket of a standalone node.
type standaloneExecutor struct {
	node *replication.Node
}

func (a *standaloneExecutor) run(ctx context.Context, b *batch) error {
	start := len(b.w.Out)
	if !b.isTransaction && !b.writes() && !b.readsInOrder() {
		return a.node.View(func(t *replication.Txn) { _ = b.work(t) })
	}
	return a.node.Update(frontend.Within(ctx, storeTimeout), func(t *replication.Txn) error {
		b.w.Out, b.w.Full = b.w.Out[:start], false
		return b.workIfUnchanged(t)
	})
}

func (a *standaloneExecutor) describe(context.Context) (*cluster, error) { return nil, nil }
