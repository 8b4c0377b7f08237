package redis

import (
	"context"
	"errors"
	"slices"

	"kvd/cmd/kvd/door"
	"kvd/cmd/kvd/redis/resp"
	"kvd/replication"
)

// executor does commands on keys. That of a node by itself does many together, that of a cluster each
// by itself.
type executor interface {
	// run does requests from the first on, as many as it likes, and notes how many in b.
	run(ctx context.Context, b *batch) error
	// describe is what clients are told of the cluster; nil if there is none.
	describe(ctx context.Context) (*cluster, error)
}

// batch is a number of commands on keys that have arrived together, and their answers.
type batch struct {
	call          call // that of the request which is done
	reqs          []request
	w             *resp.Writer
	prefix        []byte
	done          int  // how many have an answer
	isTransaction bool // they are those between MULTI and EXEC
	watched       []watched
	isStale       bool  // somebody has changed what was watched: nothing was done
	err           error // why none of what isTransaction has been done

	hasStoreFailed bool // for a request that has this as its reply
}

// watched is a key as it was at WATCH.
type watched struct {
	key      []byte
	revision uint64
}

// After maxBatchBytes of answers, or of what was read or written, the rest is another batch.
const maxBatchBytes = 1 << 20

func (b *batch) writes() bool {
	return slices.ContainsFunc(b.reqs, func(r request) bool { return r.flags&writes != 0 })
}

// readsInOrder reports whether a request has to be ordered with all writes: it reads several keys,
// which must be a consistent snapshot, or the revision of a key.
func (b *batch) readsInOrder() bool {
	return slices.ContainsFunc(b.reqs, func(r request) bool {
		return r.keys.last < 0 && len(r.args) > 2 || r.flags&exact != 0
	})
}

// work does the requests in one turn, up to one that takes too long for that. It may be called
// again, from the beginning.
func (b *batch) work(t door.Turn) error {
	start := len(b.w.Out)
	b.call.Turn, b.call.Writer, b.call.prefix = t, b.w, b.prefix
	b.call.keyBuf = b.call.keyBuf[:0]
	for b.done = 0; b.done < len(b.reqs); {
		before := len(b.w.Out)
		err := b.step(t, &b.reqs[b.done])
		if err == replication.ErrSlow {
			b.w.Out = b.w.Out[:before]
			return nil
		}
		b.done++
		_, isRefusal := errors.AsType[replyError](err)
		switch isEnough := max(t.Bytes(), len(b.w.Out)-start) > maxBatchBytes; {
		case b.isTransaction && b.w.Full:
			return errTooMuch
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
func (b *batch) workIfUnchanged(t door.Turn) error {
	b.isStale = slices.ContainsFunc(b.watched, func(w watched) bool {
		return t.Revision(w.key) != w.revision
	})
	if err := t.Step(); err != nil || b.isStale {
		return err
	}
	return b.work(t)
}

// step does one request and writes its answer, or why it was not done, which it also returns.
func (b *batch) step(t door.Turn, r *request) error {
	start := len(b.w.Out)
	b.call.request = *r
	reserve := b.w.Room
	if r.flags&writes != 0 {
		b.w.Room = nil // what is done is answered, whatever that takes
	}
	t.Fail(r.on(&b.call))
	b.w.Room = reserve
	if b.w.Full && !b.isTransaction {
		b.w.Full = false
		t.Fail(errTooMuch)
	}
	err := t.Step()
	if err != nil {
		b.w.Out = b.w.Out[:start]
		b.w.Error(formatError(err))
	}
	return err
}

// fail answers all that was done by an error, because it was not.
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

// standaloneExecutor is the space of a node by itself, for keys that have versions.
type standaloneExecutor struct {
	node *replication.Node
}

func (a *standaloneExecutor) run(ctx context.Context, b *batch) error {
	start := len(b.w.Out)
	if !b.isTransaction && !b.writes() && !b.readsInOrder() {
		return a.node.Look(func(t *replication.Turn) { _ = b.work(t) })
	}
	return a.node.Together(door.Within(ctx, storeTimeout), func(t *replication.Turn) error {
		b.w.Out, b.w.Full = b.w.Out[:start], false
		return b.workIfUnchanged(t)
	})
}

func (a *standaloneExecutor) describe(context.Context) (*cluster, error) { return nil, nil }
