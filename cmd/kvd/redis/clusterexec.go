package redis

import (
	"context"
	"errors"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/redis/resp"
	"kvd/replication/client"
)

func (r *clusterExecutor) run(ctx context.Context, b *batch) error {
	if b.isTransaction {
		return r.transact(ctx, b)
	}
	parts := make([]batch, frontend.CountIndependent(len(b.reqs), func(i int) [][]byte {
		return b.reqs[i].keys.of(b.reqs[i].args)
	}))
	if len(parts) == 1 {
		parts[0] = batch{reqs: b.reqs[:1], prefix: b.prefix, w: b.w}
		r.one(ctx, &parts[0])
		b.done, b.hasStoreFailed = 1, isStoreFailure(parts[0].err)
		return nil
	}
	frontend.Concurrently(len(parts), func(i int) {
		parts[i] = batch{reqs: b.reqs[i : i+1], prefix: b.prefix, w: &resp.Writer{V3: b.w.V3}}
		r.one(ctx, &parts[i])
	})
	for i := range parts {
		b.w.Out = append(b.w.Out, parts[i].w.Out...)
		b.hasStoreFailed = b.hasStoreFailed || isStoreFailure(parts[i].err)
	}
	b.done = len(parts)
	return nil
}

// one executes a batch as a unit. If that fails, it writes the error as the reply.
func (r *clusterExecutor) one(ctx context.Context, b *batch) {
	start := len(b.w.Out)
	if err := r.try(ctx, b); err != nil {
		b.fail(start, err)
	}
}

// try executes a batch as an optimistic transaction, which is retried after each conflict.
func (r *clusterExecutor) try(ctx context.Context, b *batch) error {
	start := len(b.w.Out)
	if !b.isTransaction && b.reqs[0].add != nil {
		add := b.reqs[0].add
		if isDone, err := r.add(ctx, b, add); isDone || err != nil {
			return err
		}
	}
	var first [][]byte
	if !b.isTransaction {
		first = b.prefetchKeys()
	}
	return frontend.Try(ctx, r.store, b.rules(), first, func(t frontend.Txn) error {
		b.w.Out, b.w.Full = b.w.Out[:start], false
		return b.workIfUnchanged(t)
	})
}

func (b *batch) rules() (rules frontend.Rules) {
	for i := range b.reqs {
		rules.AllowsBlindWrite = b.reqs[i].flags&loose != 0 && !b.isTransaction
		rules.IsAtomic = rules.IsAtomic || b.reqs[i].flags&atomicWrite != 0
		rules.IsLinearizable = rules.IsLinearizable || b.reqs[i].flags&linearizable != 0
	}
	return rules
}

// prefetchKeys returns the keys of a command that reads several.
func (b *batch) prefetchKeys() [][]byte {
	r := &b.reqs[0]
	keys := r.keys.of(r.args)
	if len(keys) < 2 || r.flags&writes != 0 && r.flags&loose == 0 {
		return nil
	}
	return b.storeKeys()
}

// storeKeys returns the keys of the first command as the store names them.
func (b *batch) storeKeys() (whole [][]byte) {
	for _, k := range b.reqs[0].keys.of(b.reqs[0].args) {
		whole = append(whole, append(append([]byte{}, b.prefix...), k...))
	}
	return whole
}

// add increments a counter on its replicas, which avoids conflicts between concurrent clients. It
// returns false, so that the caller falls back to frontend.Try, if the value is not a plain number
// or the leader is too old to check the number's form.
func (r *clusterExecutor) add(ctx context.Context, b *batch, by func([][]byte) (int64, error)) (
	isDone bool, err error) {
	n, err := by(b.reqs[0].args)
	if err != nil {
		return false, err
	}
	key := append(append([]byte{}, b.prefix...), b.reqs[0].args[1]...)
	sum, err := frontend.Add(ctx, r.store, key, n)
	if errors.Is(err, client.ErrNoNumber) || errors.Is(err, client.ErrOverflow) ||
		errors.Is(err, client.ErrNotLinearizable) {
		return false, nil
	}
	if err == nil {
		b.w.Int(sum)
	}
	return err == nil, err
}
