package frontendtest

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/budget"
	"kvd/replication/client"
	"kvd/replication/localtxn"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// storeCall describes one call of a frontend.Store.
type storeCall struct {
	method  string
	key     string
	isWrite bool
}

// fault is one way in which a store call fails.
type fault struct {
	name        string
	err         error
	isForReads  bool
	isForWrites bool
	isApplied   bool // the store executes the call before it fails; a scan fails after its first key
	waits       bool // the call takes until its deadline
	conflicts   bool // the call does not fail, but another client rewrites its key just before it
	deletes     bool // with conflicts: that client deletes the key instead
}

func (f *fault) fits(c storeCall) bool {
	return c.isWrite && f.isForWrites || !c.isWrite && f.isForReads
}

var (
	errLateInDoubt = fmt.Errorf("%w: %w", client.ErrInDoubt, context.DeadlineExceeded)

	overloaded = &fault{name: "refused as overloaded", err: client.ErrOverloaded, isForReads: true, isForWrites: true}
	noQuorum   = &fault{name: "refused without a quorum", err: &client.UnavailableError{Need: 2, Got: 1},
		isForReads: true, isForWrites: true}

	faults = []*fault{
		overloaded,
		noQuorum,
		{name: "timed out", err: context.DeadlineExceeded, waits: true, isForReads: true, isForWrites: true},
		{name: "broken off", err: errors.New("damaged block"), isApplied: true, isForReads: true},
		{name: "in doubt, not applied", err: &wire.InDoubtError{Need: 2}, isForWrites: true},
		{name: "in doubt, applied", err: &wire.InDoubtError{Need: 2}, isApplied: true, isForWrites: true},
		{name: "timed out, applied", err: errLateInDoubt, waits: true, isApplied: true, isForWrites: true},
		{name: "in conflict", conflicts: true, isForWrites: true},
	}
)

// faultyStore asks inject before each call whether the call is to fail.
// TestEveryStoreMethodCanFail makes sure that no method bypasses it.
type faultyStore struct {
	frontend.Store
	inject func(storeCall) *fault
	// guesses lets a leader take states from its replica. Without it, they are reads that can fail.
	guesses atomic.Bool
}

func (s *faultyStore) Guess(key []byte, lease *budget.Lease) (h localtxn.Held, ok bool) {
	if !s.guesses.Load() {
		return h, false
	}
	return s.Store.Guess(key, lease)
}

// longestWait ends a call that waits although it has no deadline, or a very late one.
const longestWait = 20 * time.Second

// run makes a call with the fault that inject chooses for it.
func run[T any](ctx context.Context, s *faultyStore, c storeCall, call func(f *fault) (T, error)) (T, error) {
	var none T
	f := s.inject(c)
	switch {
	case f == nil:
		return call(nil)
	case f.deletes:
		if _, err := s.Store.Delete(ctx, []byte(c.key), client.WriteOptions{}); err != nil {
			return none, err
		}
		return call(nil)
	case f.conflicts:
		if err := s.rewrite(ctx, []byte(c.key)); err != nil {
			return none, err
		}
		return call(nil)
	case f.isApplied:
		_, _ = call(f)
	}
	if f.waits {
		ctx, cancel := context.WithTimeout(ctx, longestWait)
		defer cancel()
		<-ctx.Done()
	}
	return none, f.err
}

// rewrite gives a key a new version and leaves its content as it is.
func (s *faultyStore) rewrite(ctx context.Context, key []byte) error {
	v, err := s.Store.Get(ctx, key, client.ReadOptions{})
	if err != nil || len(v.All) == 0 {
		return err
	}
	o := client.WriteOptions{Context: v.Context}
	if v.Expires != nil {
		o.Expires = v.Expires[0]
	}
	_, err = s.Store.Put(ctx, key, v.All[0], o)
	return err
}

func (s *faultyStore) Get(ctx context.Context, key []byte, o client.ReadOptions) (client.Values, error) {
	return run(ctx, s, storeCall{"Get", string(key), false}, func(*fault) (client.Values, error) {
		return s.Store.Get(ctx, key, o)
	})
}

// GetAll fails key by key, as that of a cluster does.
func (s *faultyStore) GetAll(ctx context.Context, keys [][]byte, o client.ReadOptions) ([]client.Values, error) {
	all, errs := make([]client.Values, len(keys)), make([]error, len(keys))
	for i, key := range keys {
		all[i], errs[i] = s.Get(ctx, key, o)
	}
	return all, errors.Join(errs...)
}

func (s *faultyStore) Put(ctx context.Context, key, value []byte, o client.WriteOptions) (client.Written, error) {
	return run(ctx, s, storeCall{"Put", string(key), true}, func(*fault) (client.Written, error) {
		return s.Store.Put(ctx, key, value, o)
	})
}

func (s *faultyStore) Expire(ctx context.Context, key []byte, o client.WriteOptions) (client.Written, error) {
	return run(ctx, s, storeCall{"Expire", string(key), true}, func(*fault) (client.Written, error) {
		return s.Store.Expire(ctx, key, o)
	})
}

func (s *faultyStore) ExpireRead(ctx context.Context, key []byte, v client.Values,
	o client.WriteOptions) (client.Written, error) {
	return run(ctx, s, storeCall{"ExpireRead", string(key), true}, func(*fault) (client.Written, error) {
		return s.Store.ExpireRead(ctx, key, v, o)
	})
}

// PutAll fails pair by pair, as that of a cluster does.
func (s *faultyStore) PutAll(ctx context.Context, pairs []client.Pair, o client.WriteOptions, done func(int)) error {
	errs := make([]error, len(pairs))
	for i, p := range pairs {
		_, errs[i] = run(ctx, s, storeCall{"PutAll", string(p.Key), true}, func(*fault) (any, error) {
			return nil, s.Store.PutAll(ctx, pairs[i:i+1], o, nil)
		})
		if errs[i] == nil && done != nil {
			done(i)
		}
	}
	return errors.Join(errs...)
}

func (s *faultyStore) Delete(ctx context.Context, key []byte, o client.WriteOptions) (client.Written, error) {
	return run(ctx, s, storeCall{"Delete", string(key), true}, func(*fault) (client.Written, error) {
		return s.Store.Delete(ctx, key, o)
	})
}

func (s *faultyStore) PutIf(ctx context.Context, key, value []byte, when client.Condition,
	o client.WriteOptions) (client.Written, error) {
	return run(ctx, s, storeCall{"PutIf", string(key), true}, func(*fault) (client.Written, error) {
		return s.Store.PutIf(ctx, key, value, when, o)
	})
}

func (s *faultyStore) DeleteIf(ctx context.Context, key []byte, when client.Condition) error {
	_, err := run(ctx, s, storeCall{"DeleteIf", string(key), true}, func(*fault) (any, error) {
		return nil, s.Store.DeleteIf(ctx, key, when)
	})
	return err
}

func (s *faultyStore) DeleteIfWith(ctx context.Context, key []byte, when client.Condition,
	o client.WriteOptions) error {
	_, err := run(ctx, s, storeCall{"DeleteIfWith", string(key), true}, func(*fault) (any, error) {
		return nil, s.Store.DeleteIfWith(ctx, key, when, o)
	})
	return err
}

func (s *faultyStore) Watch(ctx context.Context, prefix, cursor []byte, fn func(client.Changes) error) error {
	_, err := run(ctx, s, storeCall{method: "Watch"}, func(*fault) (any, error) {
		return nil, s.Store.Watch(ctx, prefix, cursor, fn)
	})
	return err
}

func (s *faultyStore) NextChanges(ctx context.Context, prefix, cursor []byte, wait time.Duration) (
	client.Changes, error) {
	return run(ctx, s, storeCall{method: "NextChanges"}, func(*fault) (client.Changes, error) {
		return s.Store.NextChanges(ctx, prefix, cursor, wait)
	})
}

// DeleteRangeFunc counts as a call on the first key of the range.
func (s *faultyStore) DeleteRangeFunc(ctx context.Context, lower, upper []byte, o client.WriteOptions,
	before func([][]byte) error) (int, error) {
	return run(ctx, s, storeCall{"DeleteRangeFunc", string(lower), true}, func(*fault) (int, error) {
		return s.Store.DeleteRangeFunc(ctx, lower, upper, o, before)
	})
}

func (s *faultyStore) Add(ctx context.Context, key []byte, by int64, o client.WriteOptions) (int64, error) {
	return run(ctx, s, storeCall{"Add", string(key), true}, func(*fault) (int64, error) {
		return s.Store.Add(ctx, key, by, o)
	})
}

// Transact counts as a call on the key of its first write, or else of its first read or check.
func (s *faultyStore) Transact(ctx context.Context, txn client.Txn) (client.TxnResult, error) {
	c := storeCall{method: "Transact", isWrite: len(txn.Writes) > 0}
	switch {
	case c.isWrite:
		c.key = string(txn.Writes[0].Key)
	case len(txn.Reads) > 0:
		c.key = string(txn.Reads[0])
	case len(txn.Checks) > 0:
		c.key = string(txn.Checks[0].Key)
	}
	return run(ctx, s, c, func(*fault) (client.TxnResult, error) { return s.Store.Transact(ctx, txn) })
}

func (s *faultyStore) Ring(ctx context.Context) (wire.Ring, error) {
	return run(ctx, s, storeCall{method: "Ring"}, func(*fault) (wire.Ring, error) { return s.Store.Ring(ctx) })
}

type visitor = func(key []byte, v client.Values) error

// brokenOff returns a visitor that fails after the first key if the scan has a fault.
func brokenOff(f *fault, visit visitor) visitor {
	if f == nil {
		return visit
	}
	return func(key []byte, v client.Values) error { return errors.Join(visit(key, v), f.err) }
}

func (s *faultyStore) ScanValues(ctx context.Context, lower, upper []byte, limit int, o client.ReadOptions,
	visit visitor) error {
	_, err := run(ctx, s, storeCall{method: "ScanValues"}, func(f *fault) (any, error) {
		return nil, s.Store.ScanValues(ctx, lower, upper, limit, o, brokenOff(f, visit))
	})
	return err
}

func (s *faultyStore) ScanPage(ctx context.Context, lower, upper, cursor []byte, limit int, o client.ReadOptions,
	visit visitor) ([]byte, error) {
	return run(ctx, s, storeCall{method: "ScanPage"}, func(f *fault) ([]byte, error) {
		return s.Store.ScanPage(ctx, lower, upper, cursor, limit, o, brokenOff(f, visit))
	})
}

func (s *faultyStore) ScanPartitions(ctx context.Context, parts []ring.Partition, lower, upper []byte, limit int,
	o client.ReadOptions, visit visitor) error {
	_, err := run(ctx, s, storeCall{method: "ScanPartitions"}, func(f *fault) (any, error) {
		return nil, s.Store.ScanPartitions(ctx, parts, lower, upper, limit, o, brokenOff(f, visit))
	})
	return err
}
