package standalone

import (
	"context"
	"errors"

	"kvd/lsm"
	"kvd/lsm/budget"
	"kvd/replication/internal/member/replica"
	"kvd/replication/localtxn"
	"kvd/replication/version"
)

// readCopies is how often a value is in memory while it is read: in its compressed block, in the
// decompressed block, and in the result. The response later takes the place of a block.
const readCopies = 3

// readMemory is what one request has reserved from the node's memory budget to read large values.
// It reads them one after the other, so the reservation need only cover the largest. The zero value
// holds nothing, and a request that meets only small values never touches the budget.
//
// Reads under the commit lock reserve nothing, because they cannot wait. Only one of them runs at a
// time, and its request has read the same key with a readMemory before it took the lock.
type readMemory struct {
	account  *budget.Account
	held     int64
	reserved int64               // the part of held that is in account
	caller   localtxn.ReadMemory // if not nil, it takes the place of account

	isLargeRequest bool // the caller has reserved memory for the request itself
}

// SetReadMemory makes the transaction reserve from m for reading large values. The caller can then
// keep that memory for the values, without competing for it a second time.
func (t *Txn) SetReadMemory(m localtxn.ReadMemory) { t.readMemory = m }

// countWrite adds to m the memory that the caller has already reserved for writing a value. The
// copies for the write are made only after the old value has been read, so the read can use that
// memory first.
func (m *readMemory) countWrite(value []byte) { m.held += readCopies * int64(len(value)) }

// cover waits until m holds at least n bytes.
func (m *readMemory) cover(ctx context.Context, of *budget.Memory, n int64) error {
	if n <= m.held {
		return nil
	}
	if m.caller != nil {
		return m.caller.CoverRead(int(n))
	}
	if m.account == nil {
		m.account = of.NewAccount(nil)
	}
	if err := m.reserve(ctx, n-m.held); err != nil {
		return err
	}
	m.reserved += n - m.held
	m.held = n
	return nil
}

// reserve waits for n more bytes, unless they do not fit beside what the caller itself holds, such
// as the body of its request. The budget would take the caller's account for another client.
func (m *readMemory) reserve(ctx context.Context, n int64) error {
	if m.account.TryReserve(n) {
		return nil
	}
	// The lease of a small request holds only responses to other requests, which will be released.
	if l := budget.LeaseOf(ctx); l != nil && m.isLargeRequest {
		if err := l.Refusal(int(m.reserved + n)); errors.Is(err, budget.ErrTooLarge) {
			return err
		}
	}
	return m.account.Reserve(ctx, n)
}

func (m *readMemory) release() { m.account.Close() }

type readLimitKey struct{}

// WithReadLimit returns a context in which the read of a value of more than limit bytes fails at
// once with budget.ErrExhausted, because the caller would discard the value.
func WithReadLimit(ctx context.Context, limit int) context.Context {
	return context.WithValue(ctx, readLimitKey{}, limit)
}

// get is lsm.DB.GetTo, but reserves the memory for a large value before it reads the value. The
// engine reports the size of a value that exceeds the limit, and get then reserves and tries again.
func (s *Store) get(ctx context.Context, m *readMemory, dst, storageKey []byte) ([]byte, error) {
	for limit := max(replica.MaxInlineBytes, int(m.held/readCopies)); ; {
		value, err := s.db.Hooks().GetAtMost(dst, storageKey, limit)
		large, isLarge := err.(*lsm.LimitError)
		if !isLarge {
			return value, err
		}
		limit = large.Bytes
		if maxBytes, ok := ctx.Value(readLimitKey{}).(int); ok && limit > maxBytes {
			return dst, budget.ErrExhausted
		}
		if err := m.cover(ctx, s.memory, readCopies*int64(limit)); err != nil {
			return dst, err
		}
	}
}

// getOnce is get with a reservation that ends when it returns, unless it is the caller's.
func (t *Txn) getOnce(ctx context.Context, dst, storageKey []byte) ([]byte, error) {
	m := readMemory{caller: t.readMemory}
	defer m.release()
	return t.s.get(ctx, &m, dst, storageKey)
}

// fetch is Store.Object, which returns the values of a key, with a reservation in m.
func (s *Store) fetch(ctx context.Context, m *readMemory, key []byte) (version.Object, error) {
	b, err := s.get(ctx, m, []byte{}, s.lower(key))
	if errors.Is(err, lsm.ErrNotFound) {
		return version.Object{}, nil
	}
	if err != nil {
		return version.Object{}, err
	}
	return s.decode(b, key)
}

// Read is like Object, but waits for the memory that a large value needs while it is read.
func (s *Store) Read(ctx context.Context, key []byte) (version.Object, error) {
	var m readMemory
	defer m.release()
	return s.fetch(ctx, &m, key)
}

// dropValues keeps only what the expiry index needs of an object that is about to be replaced.
func dropValues(o *version.Object) {
	for i := range o.Siblings {
		o.Siblings[i].Value = nil
	}
}
