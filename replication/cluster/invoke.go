package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"kvd/replication/internal/core"
	"kvd/replication/internal/linear"
	"kvd/replication/internal/member/env"
	"kvd/replication/wire"
)

// invocations sends and executes invocations. An invocation is an opaque payload, such as a Redis
// script, that the core routes to the leader of a key's partition. The leader passes it to a
// handler that the embedding program has registered, on a goroutine of its own, and returns the
// handler's result. A handler sends requests to its own node, which recognizes them by their
// context and exempts them from the limits that the invocation has passed already.
type invocations struct {
	core      *core.Core
	loop      *eventLoop
	calls     *clientCalls
	admission *admission
	clock     *clock
	ctx       context.Context // of the handlers; canceled when the node stops

	handler atomic.Pointer[InvokeHandler]
	callers atomic.Int64 // calls of Invoke on this node
	count   atomic.Int64 // handlers that are running
	bytes   atomic.Int64 // of their payloads
}

// InvokeHandler executes the payload of [Cluster.Invoke] at the partition leader, on a goroutine of
// its own. It should return by the deadline, with a result of at most wire.MaxInvokeBytes. It may
// retain the payload. ctx is canceled when the node stops. Requests that the handler sends to its
// own node with ctx are served even while the node is draining or overloaded, like those of peers.
type InvokeHandler func(ctx context.Context, deadline time.Time, payload []byte) []byte

// ErrNoInvokeHandler means that the partition leader has no InvokeHandler. Nothing was executed.
var ErrNoInvokeHandler = errors.New("the partition leader does not execute invocations")

// Limits of the invocations that a node executes at one time.
const (
	maxInvocations     = 16 << 10
	maxInvocationBytes = 256 << 20
)

// invocationKey marks the context of an InvokeHandler.
type invocationKey struct{}

// isHandler reports whether ctx is that of this node's InvokeHandler.
func (v *invocations) isHandler(ctx context.Context) bool { return ctx.Value(invocationKey{}) == v }

// The first byte of a successful response to an invocation.
const (
	invokeHandled   = 0 // wire value
	invokeNoHandler = 1 // wire value
)

// HandleInvocations sets the handler of this node, and returns the context of its calls.
func (v *invocations) HandleInvocations(h InvokeHandler) context.Context {
	v.handler.Store(&h)
	return v.ctx
}

// Invoke passes a payload to the InvokeHandler of the node that leads the partition of key, and
// returns its result. The key must be in a linearizable bucket. Leadership may change at any time,
// so the handler must make its writes conditional on its reads.
//
// If mayWrite is set, the handler is called at most once: not at all after an error, unless the
// error matches wire.ErrInDoubt. After TrackInvocations, it may be called again if the leader
// fails, but at most one call commits. Without mayWrite, it may be called on several nodes.
func (v *invocations) Invoke(ctx context.Context, key, payload []byte,
	mayWrite bool) ([]byte, error) {
	if err := v.admission.checkServing(); err != nil {
		return nil, err
	}

	// Handlers send requests to their own node. They could make no progress if the invocations that
	// wait for them took all of its requests in flight.
	defer v.callers.Add(-1)
	if v.callers.Add(1) > int64(v.core.Env.Config.MaxPending+1)/2 {
		return nil, wire.ErrOverloaded
	}

	// In an invocation, OnlyPlan means that the payload only reads.
	op := wire.Op{Kind: wire.KindInvoke, Key: key, Value: payload, OnlyPlan: !mayWrite}
	body, err := wire.DecodeResponse(v.calls.call(ctx, op.AppendTo(nil)))
	_, isMalformed := errors.AsType[*wire.MessageError](err)
	switch {
	case isMalformed && mayWrite:
		return nil, fmt.Errorf("%w: %w", wire.ErrInDoubt, err)
	case !mayWrite && errors.Is(err, wire.ErrInDoubt):
		// A node that stops reports every invocation as in doubt (see failPending), but this one
		// cannot have changed anything.
		return nil, wire.ErrDraining
	case err != nil:
		return nil, err
	case len(body) == 0 || body[0] != invokeHandled:
		return nil, ErrNoInvokeHandler
	}
	return body[1:], nil
}

// invoke performs an EffectInvoke: it runs the handler on a new goroutine, and passes the response
// back to the core. An invocation with an attempt is one whose sender may inquire about the
// outcome; see invoke_tracked.go. A node that does not track invocations could not tell the
// outcome, and responds as if it had no handler.
func (v *invocations) invoke(s *stepBatch, e *env.Effect) {
	op, _ := wire.DecodeOp(e.Message) // the core has decoded it before
	token := e.Token
	payload := op.Value
	handler := v.handler.Load()
	size := int64(len(payload))
	if handler == nil || (op.Attempt != nil && !v.core.Env.TracksInvocations()) {
		v.invoked(s, token, []byte{byte(wire.StatusOK), invokeNoHandler})
		return
	}

	release := func() { v.count.Add(-1); v.bytes.Add(-size) }
	if count, bytes := v.count.Add(1), v.bytes.Add(size); count > maxInvocations ||
		bytes > maxInvocationBytes {
		release()
		v.invoked(s, token, wire.AppendError(nil, wire.ErrOverloaded))
		return
	}

	deadline := v.clock.born.Add(e.Deadline)
	go func() {
		ctx, tracked := withAttempt(v.ctx, op.Key, op.Attempt)
		response := appendInvoked(nil, (*handler)(ctx, deadline, payload))
		release()
		// A void invocation can never commit. The empty response tells the core that it was not
		// applied.
		if tracked != nil && tracked.isVoid.Load() {
			response = nil
		}
		s := v.loop.newStepBatch()
		v.invoked(s, token, response)
		v.loop.drive(s)
	}()
}

// appendInvoked appends the response to an invocation whose handler has returned result.
func appendInvoked(dst, result []byte) []byte {
	dst = append(slices.Grow(dst, 2+len(result)), byte(wire.StatusOK), invokeHandled)
	return append(dst, result...)
}

// invoked queues the response to an invocation for its shard.
func (v *invocations) invoked(s *stepBatch, token uint64, response []byte) {
	number := env.ShardOfID(token)
	s.Post(number, func() {
		linear.Invoked(v.core.Shards[number].Env, token, response)
	})
}
