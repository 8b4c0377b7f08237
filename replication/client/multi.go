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
// single request, so retries, redirects and older nodes are handled in one place. A write that
// may have started is not sent again.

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

// multiItems describes the items of a bulk call. An item is one element of a multi-key request,
// and usually one key. For an item that is not split, at most one of decode, sendAlone and fail is
// called, and reports the result to the caller. The first two also return its error.
type multiItems interface {
	kind() wire.Kind
	// request sets op to the request for item i. It returns false if a multi-key request cannot
	// carry the item. op is valid until the next call.
	request(i int, op *wire.Op) bool
	// split returns the n keys of an item as items of their own, or nil if it has only one.
	split(i int) (keys multiItems, n int)
	// decode handles the body of a successful response.
	decode(i int, body []byte) error
	// sendAlone executes an item with one key as a single request.
	sendAlone(ctx context.Context, i int) error
	fail(i int, err error)
}

// errorPolicy determines whether a bulk call starts further requests after a key has failed.
type errorPolicy bool

const (
	stopAfterError     errorPolicy = true
	continueAfterError errorPolicy = false
)

// multiCall is a bulk call in progress, or the part of one that executes a split item.
type multiCall struct {
	c       *ClusterClient
	ctx     context.Context
	items   multiItems
	window  *semaphore.Weighted // see multiWindowBytes
	running sync.WaitGroup
	*multiShared
}

// multiShared is the state that all parts of a bulk call share.
type multiShared struct {
	policy    errorPolicy
	singles   chan struct{} // holds one element per single request in flight
	isStopped atomic.Bool
}

// multiRequest is one multi-key request.
type multiRequest struct {
	addr  string
	ring  *wire.Ring
	op    wire.Op
	items []int
	keys  int
}

// callMulti executes n items, and returns when all requests have finished.
func (c *ClusterClient) callMulti(ctx context.Context, n int, items multiItems,
	policy errorPolicy) {
	shared := &multiShared{policy: policy, singles: make(chan struct{}, bulkConcurrency)}
	(&multiCall{c: c, ctx: ctx, items: items, multiShared: shared}).run(n)
}

func (m *multiCall) run(n int) {
	m.window = semaphore.NewWeighted(multiWindowBytes)
	defer m.running.Wait()
	filling := map[string]*multiRequest{} // by address
	var ring *wire.Ring
	var op wire.Op
	var encoded []byte
	for i := 0; i < n && !m.isStopped.Load(); i++ {
		if i%multiKeyLimit == 0 {
			var err error
			if ring, err = m.c.currentRing(m.ctx, wire.DeadlineOf(m.ctx, m.c.Timeout)); err != nil {
				m.failFrom(i, n, err)
				break
			}
		}
		addr := m.prepare(i, ring, &op)
		if addr == "" {
			if !m.runSplit(m.ctx, i) {
				m.sendAlone(m.ctx, i, &m.running)
			}
			continue
		}
		encoded = op.AppendTo(encoded[:0])
		r, keys := filling[addr], 1+len(op.Others)
		if r != nil && (r.keys+keys > multiKeyLimit ||
			len(r.op.Value)+len(encoded) > multiByteLimit) {
			m.start(r)
			r = nil
		}
		if r == nil {
			// Key and AwaitReplicas are not sent, but callNode needs them to detect a failed node.
			r = &multiRequest{addr: addr, ring: ring,
				op: wire.Op{Kind: m.items.kind(), Key: op.Key, AwaitReplicas: op.AwaitReplicas}}
			filling[addr] = r
		}
		r.op.Value = fields.AppendField(r.op.Value, encoded)
		r.items, r.keys = append(r.items, i), r.keys+keys
	}
	for _, r := range filling {
		m.start(r)
	}
}

// prepare sets op to the request for item i, and returns the address of its coordinator. It returns
// "" if a multi-key request cannot carry the item. That includes invalid keys, for which the single
// request returns the error.
func (m *multiCall) prepare(i int, ring *wire.Ring, op *wire.Op) (addr string) {
	if !m.items.request(i, op) || ring.Alone && op.CheckAlone() != nil ||
		m.c.checkFor(ring, op) != nil {
		return ""
	}
	op.Epoch = ring.Epoch
	op.TellExpiry = ring.Level >= expiryLevel && !op.Changes()
	order := m.c.route(ring, op)
	return order.next()
}

// start sends r in the background, as soon as it fits in the window.
func (m *multiCall) start(r *multiRequest) {
	weight := int64(min(len(r.op.Value)+r.keys*keyWeightBytes, multiWindowBytes))
	// The requests in flight end when the call's context does, so this wait needs no context.
	_ = m.window.Acquire(context.Background(), weight)
	m.running.Go(func() {
		defer m.window.Release(weight)
		if !m.isStopped.Load() {
			m.send(r)
		}
	})
}

// send sends r and completes each of its items.
func (m *multiCall) send(r *multiRequest) {
	deadline := wire.DeadlineOf(m.ctx, m.c.Timeout)
	retryCtx, cancel := m.ctx, context.CancelFunc(nil) // limited to deadline on first use
	var retries sync.WaitGroup
	responses, requestErr := m.exchange(r, deadline)
	for j, i := range r.items {
		body, err := []byte(nil), requestErr
		if err == nil {
			body, err = decodeElement(&r.op, responses[j])
		}
		switch {
		case err == nil:
			m.note(m.items.decode(i, body))
		case err == errNotAttempted || isUnsupported(err):
			m.retry(m.ctx, i, &retries) // the item gets a timeout of its own
		case m.mayRetry(r, i, err) && m.ctx.Err() == nil && time.Now().Before(deadline):
			if _, isStale := errors.AsType[*wire.EpochError](err); isStale {
				m.c.refreshRing(r.ring)
			}
			if cancel == nil {
				retryCtx, cancel = context.WithDeadline(m.ctx, deadline)
			}
			m.retry(retryCtx, i, &retries)
		default:
			m.items.fail(i, err)
			m.note(err)
		}
	}
	retries.Wait()
	if cancel != nil {
		cancel()
	}
}

// mayRetry reports whether item i of r may be sent again after err. An item with several keys that
// was not executed always may, because the error may concern only one key, or only their grouping.
func (m *multiCall) mayRetry(r *multiRequest, i int, err error) bool {
	if m.c.canRetry(&r.op, err) {
		return true
	}
	keys, _ := m.items.split(i)
	return keys != nil && !errors.Is(err, wire.ErrInDoubt) &&
		!errors.Is(err, wire.ErrUnauthenticated)
}

// exchange makes one attempt of r, and returns the response for each item.
func (m *multiCall) exchange(r *multiRequest, deadline time.Time) ([][]byte, error) {
	body, err := m.c.callIfSupported(m.ctx, deadline, r.ring, r.addr, &r.op)
	if err != nil {
		return nil, err
	}
	responses, err := wire.DecodeMultiAnswer(body, r.op.Kind, len(r.items))
	return responses, inDoubtIfUnreadable(&r.op, err)
}

// errNotAttempted is the result of a key that a multi-key request cannot carry: the node runs an
// older version, or has omitted the read for lack of room or time.
var errNotAttempted = errors.New("the key needs a single request")

// callIfSupported makes one attempt of a multi-key request, unless the node at addr has recently
// rejected one as unknown.
func (c *ClusterClient) callIfSupported(ctx context.Context, deadline time.Time, r *wire.Ring,
	addr string, op *wire.Op) ([]byte, error) {
	if until, ok := c.withoutMulti.Load(addr); ok {
		if time.Now().Before(until.(time.Time)) {
			return nil, errNotAttempted
		}
		c.withoutMulti.Delete(addr)
	}
	body, err := c.callNode(ctx, deadline, addr, op, c.attemptLimit(r, op, 0))
	if isUnsupported(err) {
		c.withoutMulti.Store(addr, time.Now().Add(upgradeCheckInterval))
	}
	return body, err
}

// decodeElement returns the body or the error of the response for one item of the request op.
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

// retry executes item i again, in a goroutine of group.
func (m *multiCall) retry(ctx context.Context, i int, group *sync.WaitGroup) {
	if keys, _ := m.items.split(i); keys != nil {
		group.Go(func() { m.runSplit(ctx, i) })
	} else {
		m.sendAlone(ctx, i, group)
	}
}

// runSplit executes the keys of item i separately. It returns false if the item has only one.
func (m *multiCall) runSplit(ctx context.Context, i int) bool {
	keys, n := m.items.split(i)
	if keys != nil {
		(&multiCall{c: m.c, ctx: ctx, items: keys, multiShared: m.multiShared}).run(n)
	}
	return keys != nil
}

// sendAlone sends item i as a single request, in a goroutine of group.
func (m *multiCall) sendAlone(ctx context.Context, i int, group *sync.WaitGroup) {
	m.singles <- struct{}{}
	group.Go(func() {
		defer func() { <-m.singles }()
		if !m.isStopped.Load() {
			m.note(m.items.sendAlone(ctx, i))
		}
	})
}

// failFrom fails the items from first to n, none of which was sent.
func (m *multiCall) failFrom(first, n int, err error) {
	for i := first; i < n && !m.isStopped.Load(); i++ {
		m.items.fail(i, err)
		m.note(err)
	}
}

// note applies the error policy to the result of a key.
func (m *multiCall) note(err error) {
	if err != nil && m.policy == stopAfterError {
		m.isStopped.Store(true)
	}
}
