package client

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"kvd/replication/fields"
	"kvd/replication/wire"
)

// The client groups the keys of a bulk call by coordinator, and sends each group as a multi-key
// request. That is only the first attempt for each key. A key that needs another one is sent as a
// single request, so retries, redirects and older nodes are handled in one place. As always, a
// write that may have started is never sent again.

const (
	// A multi-key request has at most multiKeyLimit keys, and at most multiByteLimit bytes unless
	// it has one key.
	multiKeyLimit  = 128
	multiByteLimit = 256 << 10
	// multiWindowBytes limits the requests that one call has in flight. Each key counts as
	// keyWeightBytes more than its size, which limits small keys to 1,024.
	multiWindowBytes = 4 << 20
	keyWeightBytes   = 4 << 10
	// bulkConcurrency limits the single requests that one call has in flight.
	bulkConcurrency = 64
	// upgradeCheckInterval is how long a node that has rejected a multi-key request as unknown
	// receives only single requests.
	upgradeCheckInterval = time.Minute
)

// multiKeys describes the keys of a bulk call. For each key, at most one of decode, sendAlone and
// fail is called, and reports the result to the caller. The first two also return its error.
type multiKeys interface {
	kind() wire.Kind
	// request sets op to the request for key i. It returns false if the key must be sent alone.
	request(i int, op *wire.Op) bool
	// decode handles the body of a successful response.
	decode(i int, body []byte) error
	// sendAlone executes the key as a single request.
	sendAlone(ctx context.Context, i int) error
	fail(i int, err error)
}

// errorPolicy determines whether a bulk call starts further requests after a key has failed.
type errorPolicy bool

const (
	stopAfterError     errorPolicy = true
	continueAfterError errorPolicy = false
)

// multiCall is a bulk call in progress.
type multiCall struct {
	c      *ClusterClient
	ctx    context.Context
	keys   multiKeys
	policy errorPolicy

	window    *semaphore.Weighted // see multiWindowBytes
	singles   chan struct{}       // holds one element per single request in flight
	running   sync.WaitGroup
	isStopped atomic.Bool
}

// keyGroup is one multi-key request.
type keyGroup struct {
	addr    string
	ring    *wire.Ring
	op      wire.Op
	indexes []int // of its keys in the call
}

// callMulti executes n keys, and returns when all requests have finished.
func (c *ClusterClient) callMulti(ctx context.Context, n int, keys multiKeys, policy errorPolicy) {
	m := &multiCall{c: c, ctx: ctx, keys: keys, policy: policy,
		window:  semaphore.NewWeighted(multiWindowBytes),
		singles: make(chan struct{}, bulkConcurrency)}
	defer m.running.Wait()
	groups := map[string]*keyGroup{}
	var ring *wire.Ring
	var op wire.Op
	var encoded []byte
	for i := 0; i < n && !m.isStopped.Load(); i++ {
		if i%multiKeyLimit == 0 {
			var err error
			if ring, err = c.currentRing(ctx, wire.DeadlineOf(ctx, c.Timeout)); err != nil {
				m.failFrom(i, n, err)
				break
			}
		}
		addr := m.prepare(i, ring, &op)
		if addr == "" {
			m.sendAlone(ctx, i, &m.running)
			continue
		}
		encoded = op.AppendTo(encoded[:0])
		g := groups[addr]
		if g != nil && (len(g.indexes) == multiKeyLimit ||
			len(g.op.Value)+len(encoded) > multiByteLimit) {
			m.start(g)
			g = nil
		}
		if g == nil {
			// The client probes a node that has failed with the key of the request.
			g = &keyGroup{addr: addr, ring: ring, op: wire.Op{Kind: keys.kind(), Key: op.Key}}
			groups[addr] = g
		}
		g.op.Value, g.indexes = fields.AppendField(g.op.Value, encoded), append(g.indexes, i)
	}
	for _, g := range groups {
		m.start(g)
	}
}

// prepare sets op to the request for key i, and returns the address of its coordinator. It returns
// "" if the key must be sent alone. That includes invalid keys, for which the single request
// returns the error.
func (m *multiCall) prepare(i int, ring *wire.Ring, op *wire.Op) (addr string) {
	if !m.keys.request(i, op) || op.CheckAlone() != nil || m.c.checkFor(ring, op) != nil {
		return ""
	}
	op.Epoch = ring.Epoch
	op.TellExpiry = ring.Level >= expiryLevel && !op.Changes()
	order := m.c.route(ring, op)
	return order.next()
}

// start sends g in the background, as soon as it fits in the window.
func (m *multiCall) start(g *keyGroup) {
	weight := int64(min(len(g.op.Value)+len(g.indexes)*keyWeightBytes, multiWindowBytes))
	// The requests in flight end when the call's context does, so this wait needs no context.
	_ = m.window.Acquire(context.Background(), weight)
	m.running.Go(func() {
		defer m.window.Release(weight)
		if !m.isStopped.Load() {
			m.send(g)
		}
	})
}

// send sends g and completes each of its keys.
func (m *multiCall) send(g *keyGroup) {
	deadline := wire.DeadlineOf(m.ctx, m.c.Timeout)
	retryCtx, cancel := m.ctx, context.CancelFunc(nil) // limited to deadline on first use
	var singles sync.WaitGroup
	responses, groupErr := m.exchange(g, deadline)
	for j, i := range g.indexes {
		body, err := []byte(nil), groupErr
		if err == nil {
			body, err = decodeElement(&g.op, responses[j])
		}
		switch {
		case err == nil:
			m.note(m.keys.decode(i, body))
		case err == errNotAttempted || isUnsupported(err):
			m.sendAlone(m.ctx, i, &singles) // the key gets a timeout of its own
		case m.c.canRetry(&g.op, err) && m.ctx.Err() == nil && time.Now().Before(deadline):
			if _, isStale := errors.AsType[*wire.EpochError](err); isStale {
				m.c.markStaleBefore(g.ring.Epoch + 1)
			}
			if cancel == nil {
				retryCtx, cancel = context.WithDeadline(m.ctx, deadline)
			}
			m.sendAlone(retryCtx, i, &singles)
		default:
			m.keys.fail(i, err)
			m.note(err)
		}
	}
	singles.Wait()
	if cancel != nil {
		cancel()
	}
}

// errNotAttempted is the result of a key that a multi-key request cannot carry: the node runs an
// older version, or has omitted the read because the response is full.
var errNotAttempted = errors.New("the key needs a single request")

// exchange makes one attempt of g, and returns the response for each key.
func (m *multiCall) exchange(g *keyGroup, deadline time.Time) ([][]byte, error) {
	if until, ok := m.c.withoutMulti.Load(g.addr); ok {
		if time.Now().Before(until.(time.Time)) {
			return nil, errNotAttempted
		}
		m.c.withoutMulti.Delete(g.addr)
	}
	body, err := m.c.callNode(m.ctx, deadline, g.addr, &g.op, attemptLimit(g.ring, &g.op, 0))
	if isUnsupported(err) {
		m.c.withoutMulti.Store(g.addr, time.Now().Add(upgradeCheckInterval))
	}
	if err != nil {
		return nil, err
	}
	responses, err := wire.DecodeMultiAnswer(body, g.op.Kind, len(g.indexes))
	return responses, inDoubtIfUnreadable(&g.op, err)
}

// decodeElement returns the body or the error of the response for one key of the request op.
func decodeElement(op *wire.Op, resp []byte) (body []byte, err error) {
	if len(resp) == 0 {
		return nil, errNotAttempted
	}
	body, err = wire.DecodeAnswer(resp)
	return body, inDoubtIfUnreadable(op, err)
}

// inDoubtIfUnreadable marks err as ErrInDoubt if it reports an unreadable response to writes.
func inDoubtIfUnreadable(op *wire.Op, err error) error {
	if _, isUnreadable := errors.AsType[*wire.MessageError](err); isUnreadable && op.Changes() {
		return fmt.Errorf("%w: %w", wire.ErrInDoubt, err)
	}
	return err
}

// sendAlone sends key i as a single request, in a goroutine of group.
func (m *multiCall) sendAlone(ctx context.Context, i int, group *sync.WaitGroup) {
	m.singles <- struct{}{}
	group.Go(func() {
		defer func() { <-m.singles }()
		if !m.isStopped.Load() {
			m.note(m.keys.sendAlone(ctx, i))
		}
	})
}

// failFrom fails the keys from first to n, none of which was sent.
func (m *multiCall) failFrom(first, n int, err error) {
	for i := first; i < n && !m.isStopped.Load(); i++ {
		m.keys.fail(i, err)
		m.note(err)
	}
}

// note applies the error policy to the result of a key.
func (m *multiCall) note(err error) {
	if err != nil && m.policy == stopAfterError {
		m.isStopped.Store(true)
	}
}
