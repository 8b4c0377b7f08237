package web

import (
	"cmp"
	"context"
	"errors"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication/access"
	"kvd/replication/client"
)

// checkedStore wraps the store, and checks the rights of one caller before each operation. It does
// not embed the store, so it has no method that skips the check.
type checkedStore struct {
	unchecked frontend.Store
	caller    *frontend.Caller
}

// allow checks the caller's rights for a key that a request names.
func (s checkedStore) allow(need frontend.Need, key []byte) error {
	return s.caller.AllowKey(need, key)
}

func (s checkedStore) get(ctx context.Context, key []byte,
	o client.ReadOptions) (client.Values, error) {
	if err := s.allow(frontend.Read, key); err != nil {
		return client.Values{}, err
	}
	return s.unchecked.Get(ctx, key, o)
}

// needOfWrite returns the rights that a put or delete needs. With a causal context, the effect and
// the response of the write depend on the stored values, and the context that a standalone node
// returns consists of their hashes. Such a write therefore also needs the right to read.
func needOfWrite(o client.WriteOptions) frontend.Need {
	if len(o.Context) > 0 {
		return frontend.ReadWrite
	}
	return frontend.Write
}

func (s checkedStore) put(ctx context.Context, key, value []byte,
	o client.WriteOptions) (client.Written, error) {
	if err := s.allow(needOfWrite(o), key); err != nil {
		return client.Written{}, err
	}
	return s.unchecked.Put(ctx, key, value, o)
}

func (s checkedStore) delete(ctx context.Context, key []byte,
	o client.WriteOptions) (client.Written, error) {
	if err := s.allow(needOfWrite(o), key); err != nil {
		return client.Written{}, err
	}
	return s.unchecked.Delete(ctx, key, o)
}

func (s checkedStore) expire(ctx context.Context, key []byte,
	o client.WriteOptions) (client.Written, error) {
	if err := s.allow(frontend.ReadWrite, key); err != nil {
		return client.Written{}, err
	}
	return s.unchecked.Expire(ctx, key, o)
}

// nextContext returns the causal context for the client's next write of key, after a write that was
// permitted; see frontend.NextContext. It may read the key, but needs no right to do so, because it
// returns no value.
func (s checkedStore) nextContext(ctx context.Context, key, sent []byte, w client.Written,
	own ...[]byte) (next []byte, mayHaveSiblings bool) {
	return frontend.NextContext(ctx, s.unchecked, key, sent, w, own...)
}

func (s checkedStore) putIf(ctx context.Context, key, value []byte, when client.Condition,
	o client.WriteOptions) (client.Written, error) {
	if err := s.allow(frontend.ReadWrite, key); err != nil {
		return client.Written{}, err
	}
	return s.unchecked.PutIf(ctx, key, value, when, o)
}

func (s checkedStore) deleteIf(ctx context.Context, key []byte, when client.Condition,
	idempotencyKey string) error {
	if err := s.allow(frontend.ReadWrite, key); err != nil {
		return err
	}
	return s.unchecked.DeleteIfWith(ctx, key, when,
		client.WriteOptions{IdempotencyKey: idempotencyKey})
}

// errTimeIsUp ends a range delete between two groups of keys.
var errTimeIsUp = errors.New("the time for the request is up")

// deleteRange deletes keys for up to bulkTimeout, and reports whether more remain. It checks the
// rights again for each group of keys, so that a revocation ends it.
func (s checkedStore) deleteRange(ctx context.Context, lower, upper []byte,
	o client.WriteOptions) (rangeDeleted, error) {
	if err := s.caller.AllowRange(frontend.ReadWrite, lower, upper); err != nil {
		return rangeDeleted{}, err
	}

	var end time.Time
	deleted, err := s.unchecked.DeleteRangeFunc(ctx, lower, upper, o, func([][]byte) error {
		if end.IsZero() {
			// The scan first skips the tombstones of earlier requests. The time limit starts only
			// after them, so that each request makes progress.
			end = time.Now().Add(bulkTimeout)
		} else if time.Now().After(end) {
			return errTimeIsUp
		}
		return s.caller.AllowRange(frontend.ReadWrite, lower, upper)
	})

	if errors.Is(err, errTimeIsUp) {
		return rangeDeleted{Deleted: deleted, More: true}, nil
	}
	return rangeDeleted{Deleted: deleted}, err
}

// selectRange is the dry run of deleteRange, with the same rights and the same time limit.
func (s checkedStore) selectRange(ctx context.Context, lower, upper []byte,
	o client.WriteOptions) (result rangeSelected, err error) {
	if err := s.caller.AllowRange(frontend.ReadWrite, lower, upper); err != nil {
		return result, err
	}

	keys := listing{lower: lower, upper: upper,
		options: client.ReadOptions{Level: o.Level, Strict: o.Strict}}
	var end time.Time
	_, err = s.scan(ctx, keys, func(key []byte, _ client.Values) error {
		if end.IsZero() {
			end = time.Now().Add(bulkTimeout)
		} else if time.Now().After(end) {
			result.More = true
			return errPageFull
		}
		result.Add(key)
		return nil
	})
	return result, err
}

// putAll writes nothing unless the caller may write all keys.
func (s checkedStore) putAll(ctx context.Context, pairs []client.Pair,
	o client.WriteOptions) error {
	for _, p := range pairs {
		if err := s.allow(frontend.Write, p.Key); err != nil {
			return err
		}
	}
	return s.unchecked.PutAll(ctx, pairs, o, nil)
}

func (s checkedStore) add(ctx context.Context, key []byte, by int64,
	o client.WriteOptions) (int64, error) {
	if err := s.allow(frontend.ReadWrite, key); err != nil {
		return 0, err
	}
	return s.unchecked.Add(ctx, key, by, o)
}

// transact executes nothing unless the caller may use all keys.
func (s checkedStore) transact(ctx context.Context, t client.Txn) (client.TxnResult, error) {
	var err error
	for _, c := range t.Checks {
		err = cmp.Or(err, s.allow(frontend.Read, c.Key))
	}
	for _, key := range t.Reads {
		err = cmp.Or(err, s.allow(frontend.Read, key))
	}
	for _, w := range t.Writes {
		err = cmp.Or(err, s.allow(frontend.Write, w.Key))
		if w.Add { // the sum reveals the value
			err = cmp.Or(err, s.allow(frontend.Read, w.Key))
		}
	}
	if err != nil {
		return client.TxnResult{}, err
	}
	return s.unchecked.Transact(ctx, t)
}

// scan calls fn for the keys of a listing until fn returns errPageFull. It omits companion keys, in
// which package hashpages stores the parts of large Redis collections. It returns the cursor for
// the remaining keys. It checks the rights again for each key, so that a revocation ends a listing
// that is in progress.
func (s checkedStore) scan(ctx context.Context, l listing,
	fn func(key []byte, v client.Values) error) (next []byte, err error) {
	if err := s.caller.AllowRange(frontend.Read, l.lower, l.upper); err != nil {
		return nil, err
	}

	count := 0
	visit := func(key []byte, v client.Values) error {
		switch {
		case s.caller.AllowKey(frontend.Read, key) != nil:
			// The error of AllowKey would reveal the name of the key, so report that of the range.
			return cmp.Or(s.caller.AllowRange(frontend.Read, l.lower, l.upper), access.ErrDenied)
		case l.limit > 0 && count == l.limit:
			return errPageFull
		case hashpages.IsPart(key):
			return nil
		}
		count++
		return fn(key, v)
	}

	next, err = s.unchecked.ScanPage(ctx, l.lower, l.upper, l.cursor, l.limit, l.options, visit)
	if err == nil && next != nil && count < l.limit { // companion keys have used up the limit
		next, err = s.unchecked.ScanPage(ctx, l.lower, l.upper, next, 0, l.options, visit)
	}
	if err == errPageFull {
		err = nil
	}
	return next, err
}

// nextChanges checks the rights again after the wait, during which they may have been revoked.
func (s checkedStore) nextChanges(ctx context.Context, f feedQuery) (client.Changes, error) {
	if err := s.caller.AllowListing(f.prefix); err != nil {
		return client.Changes{}, err
	}
	batch, err := s.unchecked.NextChanges(ctx, f.prefix, f.cursor, f.wait)
	if denial := s.caller.AllowListing(f.prefix); denial != nil {
		return client.Changes{}, denial
	}
	return batch, err
}

// watch checks the rights again for each batch, so that a revocation ends it.
func (s checkedStore) watch(ctx context.Context, f feedQuery, fn func(client.Changes) error) error {
	if err := s.caller.AllowListing(f.prefix); err != nil {
		return err
	}
	return s.unchecked.Watch(ctx, f.prefix, f.cursor, func(batch client.Changes) error {
		if err := s.caller.AllowListing(f.prefix); err != nil {
			return err
		}
		return fn(batch)
	})
}
