package memcached

import (
	"errors"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
)

// batch is a sequence of pipelined key commands and their replies. It implements frontend.Batch.
type batch struct {
	call
	server *Server
	reqs   []request
	start  int   // offset of the batch's replies in out
	done   int   // number of completed commands
	part   int   // number of completed keys of the next command
	err    error // of the last command
	// lost is the error of a noreply command that failed; see isLoss.
	lost           error
	hasStoreFailed bool // for any of the commands
}

func (b *batch) Writes() bool {
	return slices.ContainsFunc(b.reqs, func(q request) bool { return q.traits&writes != 0 })
}

func (b *batch) HasStoreFailed() bool { return b.hasStoreFailed }

// work executes commands in the transaction t until the batch is full, and processes at least one
// key. It starts over on each call, because the transaction may be retried.
func (b *batch) work(t frontend.Txn) {
	b.Txn, b.out, b.keyBuf = t, b.out[:b.start], b.keyBuf[:0]
	b.done, b.part, b.lost, b.lookups, b.hits = 0, 0, nil, 0, 0
	hasWritten := false
	for ; b.done < len(b.reqs); b.done++ {
		b.request = &b.reqs[b.done]
		if hasWritten && b.traits&versioned != 0 {
			return // the writes of this transaction have no CAS values yet
		}
		hasWritten = hasWritten || b.traits&writes != 0
		start, err := len(b.out), error(nil)
		for i, key := range b.keys {
			isFirst := b.done == 0 && i == 0
			if !isFirst && max(t.Bytes(), len(b.out)-b.start) > frontend.MaxBatchBytes {
				if b.part = i; b.isQuiet {
					b.out = b.out[:start]
				}
				return
			}
			t.Fail(b.on(&b.call, key))
			if err = t.Step(); err != nil {
				break
			}
		}
		b.finish(start, err)
	}
}

// finish completes the reply of the current command, which begins at out[start].
func (b *batch) finish(start int, err error) {
	// A refusal of one key, such as a Redis hash, does not undo the touch of the others.
	isFailed := isLoss(err) || err != nil && (b.traits&writes != 0 || len(b.keys) > 1)
	if b.traits&continues != 0 && isFailed && !frontend.IsInDoubt(err) {
		err = frontend.PartlyApplied(err)
	}
	b.hasStoreFailed = b.hasStoreFailed || isLoss(err)
	if b.err = err; b.isQuiet || err != nil {
		b.out = b.out[:start]
	}
	switch {
	case b.isQuiet && isLoss(err):
		b.lost = err
	case b.isQuiet:
	case err != nil:
		_ = b.reply(formatError(err))
	default:
		b.out = append(b.out, b.end...)
	}
}

// isLoss reports whether err means that a valid command was not applied. A client that sent
// noreply is then disconnected.
func isLoss(err error) bool {
	_, isRefused := errors.AsType[replyError](err)
	return err != nil && (!isRefused || err == errTooLarge || err == errWrongPass)
}

// Fail replaces the replies of the batch with err, after its transaction has failed.
func (b *batch) Fail(err error) {
	b.out = b.out[:b.start]
	if b.part > 0 || b.done == 0 {
		b.done++
	}
	b.part = 0
	for i := range b.done {
		b.request = &b.reqs[i]
		b.finish(len(b.out), err)
	}
}

// Transact executes a prefix of the batch and records its length in b.done and b.part.
func (b *batch) Transact() error {
	return b.server.o.Transact(b.server.Context, b.needs(), b.attempt)
}

func (b *batch) needs() frontend.TxnOptions {
	return frontend.TxnOptions{IsReadOnly: !b.Writes(),
		AllowsBlindWrite: len(b.reqs) == 1 && b.reqs[0].traits&loose != 0}
}

// attempt is the function of the transaction.
func (b *batch) attempt(t frontend.Txn) error {
	b.work(t)
	return nil
}

// TransactEach is like Transact, but each key of each command is a separate transaction. Commands
// on different hash tags run concurrently.
func (b *batch) TransactEach(width int) (bytesRead int, err error) {
	if len(b.reqs[0].keys) > 1 {
		return b.split(width), nil
	}
	n := frontend.CountIndependent(min(len(b.reqs), width),
		func(i int) [][]byte { return b.reqs[i].keys })
	if i := slices.IndexFunc(b.reqs[:n], func(q request) bool { return len(q.keys) > 1 }); i > 0 {
		n = i
	}
	parts, bytesRead := b.each(b.reqs[:n])
	for _, p := range parts {
		b.out = append(b.out, p.out...)
		if b.done++; p.lost != nil {
			b.lost = p.lost
		}
	}
	return bytesRead, nil
}

// split executes a multi-key command for up to width of its keys concurrently.
func (b *batch) split(width int) (bytesRead int) {
	b.request = &b.reqs[0]
	quiet := *b.command
	quiet.end = ""
	reqs := make([]request, min(len(b.keys), width))
	for i := range reqs {
		reqs[i] = *b.request
		reqs[i].command, reqs[i].keys = &quiet, b.keys[i:i+1]
	}
	var err error
	parts, bytesRead := b.each(reqs)
	for _, p := range parts {
		if b.out = append(b.out, p.out...); err == nil {
			err = p.err
		}
	}
	if b.part = len(parts); b.part == len(b.keys) || err != nil {
		b.done, b.part = 1, 0
		start := len(b.out)
		if err != nil {
			start = b.start
		}
		b.finish(start, err)
	}
	return bytesRead
}

// each concurrently executes a non-empty prefix of single-key commands, and returns one batch for
// each of them.
func (b *batch) each(reqs []request) (parts []batch, bytesRead int) {
	parts = make([]batch, len(reqs))
	fresh := func(i int) *batch {
		p := &parts[i]
		*p = batch{server: b.server, reqs: reqs[i : i+1], call: call{prefix: b.prefix}}
		return p
	}
	errs, bytesRead := b.server.o.TransactEach(b.server.Context, frontend.Independent{
		Len: len(reqs),
		Command: func(i int) (frontend.Command, bool) {
			p := fresh(i)
			if len(reqs[i].keys) != 1 {
				return frontend.Command{}, false
			}
			return frontend.Command{Options: p.needs(), Do: p.attempt,
				Keys: [][]byte{slices.Concat(b.prefix, reqs[i].keys[0])}}, true
		},
		Alone: func(i int) error { return fresh(i).Transact() }})
	parts = parts[:len(errs)]
	for i, err := range errs {
		if err != nil {
			parts[i].Fail(err)
		}
		b.lookups, b.hits = b.lookups+parts[i].lookups, b.hits+parts[i].hits
		b.hasStoreFailed = b.hasStoreFailed || parts[i].hasStoreFailed
	}
	return parts, bytesRead
}
