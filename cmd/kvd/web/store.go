package web

import (
	"cmp"
	"context"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/access"
	"kvd/replication/client"
)

// checkedStore is the store as one caller may use it. It does not embed the store, so it has no
// method that skips the check.
type checkedStore struct {
	unchecked frontend.Store
	caller    *frontend.Caller
}

func (s checkedStore) get(ctx context.Context, key []byte,
	o client.ReadOptions) (client.Values, error) {
	if err := s.caller.AllowKey(frontend.Read, key); err != nil {
		return client.Values{}, err
	}
	return s.unchecked.Get(ctx, key, o)
}

func (s checkedStore) put(ctx context.Context, key, value []byte,
	o client.WriteOptions) (client.Written, error) {
	if err := s.caller.AllowKey(frontend.Write, key); err != nil {
		return client.Written{}, err
	}
	return s.unchecked.Put(ctx, key, value, o)
}

func (s checkedStore) delete(ctx context.Context, key []byte,
	o client.WriteOptions) (client.Written, error) {
	if err := s.caller.AllowKey(frontend.Write, key); err != nil {
		return client.Written{}, err
	}
	return s.unchecked.Delete(ctx, key, o)
}

func (s checkedStore) putIf(ctx context.Context, key, value []byte, when client.Condition,
	o client.WriteOptions) (client.Written, error) {
	if err := s.caller.AllowKey(frontend.ReadWrite, key); err != nil {
		return client.Written{}, err
	}
	return s.unchecked.PutIf(ctx, key, value, when, o)
}

func (s checkedStore) deleteIf(ctx context.Context, key []byte, when client.Condition) error {
	if err := s.caller.AllowKey(frontend.ReadWrite, key); err != nil {
		return err
	}
	return s.unchecked.DeleteIf(ctx, key, when)
}

// putAll writes nothing unless the caller may write all keys.
func (s checkedStore) putAll(ctx context.Context, pairs []client.Pair,
	o client.WriteOptions) error {
	for _, p := range pairs {
		if err := s.caller.AllowKey(frontend.Write, p.Key); err != nil {
			return err
		}
	}
	return s.unchecked.PutAll(ctx, pairs, o, nil)
}

// scan lists the keys with a prefix. It checks again for each key, so that a revocation ends a
// listing that is in progress.
func (s checkedStore) scan(ctx context.Context, prefix []byte, limit int, o client.ReadOptions,
	fn func(key []byte, v client.Values) error) error {
	if err := s.caller.AllowListing(prefix); err != nil {
		return err
	}
	return s.unchecked.ScanValues(ctx, prefix, frontend.PrefixEnd(prefix), limit, o,
		func(key []byte, v client.Values) error {
			if s.caller.AllowKey(frontend.Read, key) != nil {
				// The error for the key would name it.
				return cmp.Or(s.caller.AllowListing(prefix), access.ErrDenied)
			}
			return fn(key, v)
		})
}
