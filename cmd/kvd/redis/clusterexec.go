package redis

import (
	"bytes"
	"errors"
	"slices"

	"kvd/cmd/kvd/internal/executor"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

// TransactEach executes commands in a cluster, and in any non-linearizable bucket. Each command is
// atomic if its keys have one hash tag. Otherwise it is atomic for each key, but other clients may
// see one key changed before the next.
func (b *batch) TransactEach(width int) (bytesRead int, err error) {
	if b.isTransaction {
		return 0, b.executeMulti()
	}
	if b.parts == nil {
		b.Split(width)
	}
	errs, bytesRead := b.parts.group.Execute()
	b.done = len(errs)
	for i, err := range errs {
		p := b.parts.all[i]
		if err != nil {
			p.Fail(err)
		}
		b.w.Out = append(b.w.Out, p.writer.Out...)
		p.writer.Out = frontend.Recycle(p.writer.Out) // the copy takes over its memory
		b.hasStoreFailed = b.hasStoreFailed || p.hasStoreFailed
		b.call.hits += p.call.hits
		b.call.misses += p.call.misses
	}
	if len(b.reqs) == 1 { // the command is the whole batch
		b.err = errs[0]
	}
	b.releaseParts()
	return bytesRead, nil
}

// part returns a batch of only the command at index i, with a buffer of its own for the reply.
func (b *batch) part(i int) *batch {
	p := new(part)
	p.assign(b, i)
	return &p.batch
}

// command returns the batch as one unit of execution.
func (b *batch) command() frontend.Command {
	c := frontend.Command{Options: b.needs(), Keys: b.storeKeys(), Do: b.attempt}
	if !c.Options.IsLinearizable { // WATCH records its result in the session
		c.Remote = b
	}
	return c
}

// executeCommand executes a batch of one command.
func (b *batch) executeCommand() error {
	r := &b.reqs[0]
	// An increment inside the store would not write the guard of a database on one partition.
	if r.add != nil && !frontend.DatabaseOf(r.args[1]).IsOnePartition() {
		if isDone, err := b.add(r); isDone || err != nil {
			return err
		}
	}
	c := b.command()
	if len(c.Keys) > 1 && (r.flags&writes == 0 || r.flags&loose != 0) {
		c.Options.Prefetch = c.Keys // the command reads all of them
	}
	return b.server.executor.Execute(b.ctx, c)
}

// storeKeys returns the watched keys and the keys of the commands, as the store names them. It
// omits a key that repeats the one before.
func (b *batch) storeKeys() (keys [][]byte) {
	for _, w := range b.watched {
		keys = append(keys, w.key)
	}
	prefix := b.call.prefix
	for i := range b.reqs {
		r := &b.reqs[i]
		first, last := r.keys.span(r.args)
		for j := first; j <= last; j += r.keys.step {
			if n := len(keys); n == 0 || !bytes.Equal(keys[n-1][len(prefix):], r.args[j]) {
				keys = append(keys, slices.Concat(prefix, r.args[j]))
			}
		}
	}
	return keys
}

// add increments a counter with a single request, which the leader handles without a queue. It
// returns false, so that the caller falls back to a transaction, if the value is not a plain number
// or the leader is too old to check the number's form.
func (b *batch) add(r *request) (isDone bool, err error) {
	n, err := r.add(r.args)
	if err != nil {
		return false, err
	}
	d := b.server
	sum, err := executor.Add(b.ctx, d.o.Store, slices.Concat(d.prefix, r.args[1]), n)
	if errors.Is(err, client.ErrNoNumber) || errors.Is(err, client.ErrOverflow) ||
		errors.Is(err, client.ErrNotLinearizable) {
		return false, nil
	}
	if err == nil {
		b.w.Int(sum)
	}
	return err == nil, err
}
