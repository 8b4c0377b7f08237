package client

import (
	"context"
	"errors"
	"strings"
	"sync"

	"kvd/replication/wire"
)

// Write holds the arguments of one Put, for [ClusterClient.PutEach].
type Write struct {
	Key, Value []byte
	Options    WriteOptions
}

// PutEach executes writes concurrently and in no particular order, each as by [ClusterClient.Put].
// It calls result exactly once for each write, from several goroutines at once, and returns after
// the last call. A write that fails does not affect the others.
func (c *ClusterClient) PutEach(ctx context.Context, writes []Write,
	result func(i int, w Written, err error)) {
	c.callMulti(ctx, len(writes), &multiWrites{c: c, writes: writes, report: result},
		continueAfterError)
}

// GetAll reads keys concurrently, as independent reads. The results are in the order of keys. It
// stops after the first error.
func (c *ClusterClient) GetAll(ctx context.Context, keys [][]byte,
	o ReadOptions) ([]Values, error) {
	var failures errorSet
	all := make([]Values, len(keys))
	report := func(i int, v Values, err error) {
		all[i] = v
		failures.add(err)
	}
	c.callMulti(ctx, len(keys), &multiReads{c, keys, o, report}, stopAfterError)
	return all, failures.err
}

// GetEach reads keys concurrently, each as by [ClusterClient.Get]. It calls result exactly once for
// each key, from several goroutines at once, and returns after the last call. A read that fails
// does not affect the others.
func (c *ClusterClient) GetEach(ctx context.Context, keys [][]byte, o ReadOptions,
	result func(i int, v Values, err error)) {
	c.callMulti(ctx, len(keys), &multiReads{c, keys, o, result}, continueAfterError)
}

// errorSet joins the distinct errors of concurrent requests, which often fail alike.
type errorSet struct {
	mu  sync.Mutex
	err error
}

func (s *errorSet) add(err error) {
	if err == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err == nil || !strings.Contains(s.err.Error(), err.Error()) {
		s.err = errors.Join(s.err, err)
	}
}

// multiReads implements multiItems (see multi.go) for reads. Each item is one key.
type multiReads struct {
	c       *ClusterClient
	keys    [][]byte
	options ReadOptions
	report  func(i int, v Values, err error)
}

func (*multiReads) kind() wire.Kind { return wire.KindMultiRead }

func (r *multiReads) request(i int, op *wire.Op) bool {
	*op = r.options.request(r.keys[i])
	return true
}

func (*multiReads) split(int) (multiItems, int) { return nil, 0 }

func (r *multiReads) decode(i int, body []byte) error {
	v, err := r.c.decodeValues(r.keys[i], body, r.options)
	r.report(i, v, err)
	return err
}

func (r *multiReads) sendAlone(ctx context.Context, i int) error {
	v, err := r.c.Get(ctx, r.keys[i], r.options)
	r.report(i, v, err)
	return err
}

func (r *multiReads) fail(i int, err error) { r.report(i, Values{}, err) }

// multiWrites implements multiItems for PutEach and DeleteRange.
type multiWrites struct {
	c      *ClusterClient
	writes []Write
	report func(i int, w Written, err error)

	isDelete bool
}

func (*multiWrites) kind() wire.Kind { return wire.KindMultiWrite }

// request sets op to the request for w. It returns false if w is invalid or conditional, or has
// an idempotency key.
func (w Write) request(op *wire.Op) bool {
	*op = wire.Op{Kind: wire.KindWrite, Key: w.Key, Value: w.Value}
	_, isConditional := wire.VersionOf(w.Options.Context)
	return !isConditional && w.Options.IdempotencyKey == "" && w.Options.fill(op) == nil
}

func (m *multiWrites) request(i int, op *wire.Op) bool {
	ok := m.writes[i].request(op)
	op.Tombstone = m.isDelete
	return ok
}

func (*multiWrites) split(int) (multiItems, int) { return nil, 0 }

func (m *multiWrites) decode(i int, body []byte) error {
	var op wire.Op
	m.request(i, &op)
	w, err := m.c.decodeWritten(&op, body)
	m.report(i, w, err)
	return err
}

func (m *multiWrites) sendAlone(ctx context.Context, i int) error {
	w := &m.writes[i]
	op := wire.Op{Kind: wire.KindWrite, Key: w.Key, Value: w.Value, Tombstone: m.isDelete}
	written, err := m.c.write(ctx, &op, w.Options)
	m.report(i, written, err)
	return err
}

func (m *multiWrites) fail(i int, err error) { m.report(i, Written{}, err) }
