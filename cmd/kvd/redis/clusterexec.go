package redis

import (
	"errors"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/redis/resp"
	"kvd/replication/client"
)

// TransactEach executes commands in a cluster, and in any non-linearizable bucket. A command reads
// its keys and writes on the condition that they are unchanged, and is retried otherwise. A
// single-key command is therefore atomic. A multi-key command is atomic for each key, but other
// clients may see one key changed before the next.
func (b *batch) TransactEach(width int) (bytesRead int, err error) {
	if b.isTransaction {
		return 0, b.executeMulti()
	}
	parts := make([]batch, frontend.CountIndependent(min(len(b.reqs), width), func(i int) [][]byte {
		return b.reqs[i].keys.of(b.reqs[i].args)
	}))
	if b.done = 1; len(parts) == 1 {
		parts[0] = b.part(0)
		parts[0].w, parts[0].start = b.w, b.start
		return 0, parts[0].executeCommand()
	}
	errs, bytesRead := b.server.o.TransactEach(b.server.Context, frontend.Independent{
		Len: len(parts),
		Command: func(i int) (frontend.Command, bool) {
			parts[i] = b.part(i)
			return parts[i].asCommand()
		},
		Alone: func(i int) error {
			parts[i] = b.part(i)
			return parts[i].executeCommand()
		}})
	b.done = len(errs)
	for i, err := range errs {
		if err != nil {
			parts[i].Fail(err)
		}
		b.w.Out = append(b.w.Out, parts[i].w.Out...)
		b.hasStoreFailed = b.hasStoreFailed || parts[i].hasStoreFailed
	}
	return bytesRead, nil
}

// part returns a batch of only the command at index i, with a buffer of its own for the reply.
func (b *batch) part(i int) batch {
	return batch{server: b.server, reqs: b.reqs[i : i+1], w: &resp.Writer{V3: b.w.V3},
		call: call{prefix: b.call.prefix, user: b.call.user}}
}

// asCommand returns a batch of one command as a transaction, if it is one and has one key.
func (b *batch) asCommand() (frontend.Command, bool) {
	if r := &b.reqs[0]; r.add != nil || len(r.keys.of(r.args)) != 1 {
		return frontend.Command{}, false
	}
	return frontend.Command{Options: b.needs(), Keys: b.storeKeys(), Do: b.attempt}, true
}

// executeCommand executes a batch of one command.
func (b *batch) executeCommand() error {
	r := &b.reqs[0]
	if r.add != nil {
		if isDone, err := b.add(r); isDone || err != nil {
			return err
		}
	}
	if len(r.keys.of(r.args)) < 2 || r.flags&writes != 0 && r.flags&loose == 0 {
		return b.Transact()
	}
	return b.transact(b.storeKeys()) // the command reads several keys
}

// storeKeys returns the keys of the first command as the store names them.
func (b *batch) storeKeys() (keys [][]byte) {
	for _, k := range b.reqs[0].keys.of(b.reqs[0].args) {
		keys = append(keys, slices.Concat(b.server.prefix, k))
	}
	return keys
}

// add increments a counter on its replicas, which avoids conflicts between concurrent clients. It
// returns false, so that the caller falls back to a transaction, if the value is not a plain number
// or the leader is too old to check the number's form.
func (b *batch) add(r *request) (isDone bool, err error) {
	n, err := r.add(r.args)
	if err != nil {
		return false, err
	}
	d := b.server
	sum, err := frontend.Add(d.Context, d.o.Store, slices.Concat(d.prefix, r.args[1]), n)
	if errors.Is(err, client.ErrNoNumber) || errors.Is(err, client.ErrOverflow) ||
		errors.Is(err, client.ErrNotLinearizable) {
		return false, nil
	}
	if err == nil {
		b.w.Int(sum)
	}
	return err == nil, err
}
