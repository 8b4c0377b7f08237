package node

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"kvd/replication/client"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear"
	"kvd/replication/internal/standalone"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A standalone node serves the cluster's read and write requests too, so that programs need not
// know which kind of node they use. It is the only replica, and all its keys are in one partition,
// wire.AllKeys.
//
// A versioned key is one in a linearizable bucket: it has a single value with a version, on which a
// write can be conditional. Other keys have causal contexts, as in a cluster.
//
// The error of a write first passes through tooLate (node.go), which reports a long write stall as
// ErrOverloaded.

// standaloneError rejects a request that a standalone node cannot serve.
type standaloneError string

func (e standaloneError) Error() string { return string(e) }
func (e standaloneError) Unwrap() error { return wire.ErrBadRequest }

// checkLevel rejects a consistency level that needs more than one replica.
func checkLevel(l ring.Level) error {
	if _, err := l.Need(1); err != nil {
		return standaloneError(fmt.Sprintf("a standalone node has one replica"+ // wire value
			", but the consistency level requires %d", l))
	}
	return nil
}

// countedAs maps each cluster request to the basic request under which the metrics count it.
var countedAs = map[wire.Kind]wire.Kind{wire.KindRead: wire.KindGet, wire.KindWrite: wire.KindPut,
	wire.KindBatch: wire.KindApply, wire.KindPage: wire.KindScan, wire.KindChange: wire.KindChange,
	wire.KindTransact: wire.KindTransact, wire.KindJournal: wire.KindJournal,
	wire.KindAwait: wire.KindAwait}

// serveOp serves a request in the cluster protocol.
func (n *Node) serveOp(ctx context.Context, msg, dst []byte) []byte {
	op, err := wire.DecodeOp(msg)
	if err != nil {
		n.Counters.Malformed.Add(1)
		return wire.AppendError(dst, err)
	}
	if err := n.admitOp(&op); err != nil {
		return wire.AppendOpError(dst, err)
	}
	start := time.Now()
	out, err := n.runOp(ctx, &op, dst)
	n.countOp(op.Kind, start, err)
	return out
}

// admitOp is checkOp, and counts a request that is refused because the node is draining.
func (n *Node) admitOp(op *wire.Op) error {
	err := n.checkOp(op)
	if err == wire.ErrDraining {
		n.Counters.Refused.Add(1)
	}
	return err
}

// checkOp returns an error if the node must not execute op.
func (n *Node) checkOp(op *wire.Op) error {
	if n.draining.Load() {
		return wire.ErrDraining
	}
	if err := op.CheckStandalone(); err != nil {
		return err
	}
	return checkLevel(op.Level)
}

// runOp executes op and appends its response to dst. If that reports an error, runOp returns the
// error too.
func (n *Node) runOp(ctx context.Context, op *wire.Op, dst []byte) ([]byte, error) {
	if err := op.CheckLevel(n.store.Level()); err != nil {
		return op.AppendError(dst, err), err
	}

	switch op.Kind {
	case wire.KindTransact:
		return n.runTxn(ctx, op, dst)
	case wire.KindJournal, wire.KindAwait:
		out, err := n.serveFeed(ctx, op, dst)
		if err != nil {
			return wire.AppendOpError(dst, err), err
		}
		return out, nil
	}

	// If the rule of the key's bucket changes during the request, it starts again under the new
	// one.
	out, err := n.executeOp(ctx, op, dst, time.Now().UnixMilli())
	for err == standalone.ErrRuleChanged {
		out, err = n.executeOp(ctx, op, dst, time.Now().UnixMilli())
	}
	if err == nil && op.Synced {
		err = n.store.SyncReads()
	}
	// Synced reads come from watchers and maintenance, and so do not count as uses of a cached key.
	if op.Kind == wire.KindRead && !op.Synced {
		n.evictor.Touch(op.Key)
	}

	n.Counters.Keys.NoteOp(op, len(out)-len(dst))
	if err != nil {
		return op.AppendError(dst, err), err
	}
	return out, nil
}

// runTxn is runOp for a transaction.
func (n *Node) runTxn(ctx context.Context, op *wire.Op, dst []byte) ([]byte, error) {
	turn, err := n.holds.Await(ctx, op)
	if err != nil {
		return op.AppendError(dst, err), err
	}
	result, err := n.store.Transact(ctx, op.Txn)
	n.holds.Done(turn, op.Txn, &result, err)
	if err != nil {
		return op.AppendError(dst, tooLate(err)), err
	}
	for i, key := range op.Txn.Reads {
		n.evictor.Touch(key)
		n.Counters.Keys.Note(key, len(result.Reads[i].Value))
	}
	for _, w := range op.Txn.Writes {
		n.Counters.Keys.Note(w.Key, len(w.Value))
	}
	return wire.AppendTxnResult(dst, &result), nil
}

// countOp records a request that has ended with err in the metrics.
func (n *Node) countOp(kind wire.Kind, start time.Time, err error) {
	// An unmet condition is a normal outcome, so it does not count as a failure.
	isDone := err == nil || errors.Is(err, wire.ErrCondition)
	n.Counters.Ops[countedAs[kind]].Record(time.Since(start), isDone)
}

// executeOp executes a read, a page of a scan, a write or a batch. now is in Unix milliseconds.
func (n *Node) executeOp(ctx context.Context, op *wire.Op, dst []byte, now int64) ([]byte, error) {
	// A capture records the writes to a prefix for a mirror; see package capture.
	if op.IsCapture {
		return n.store.AppendCapture(dst, op)
	}
	if isOne := op.Kind != wire.KindPage && op.Kind != wire.KindBatch; isOne &&
		n.store.IsVersioned(op.Key) {
		return n.executeVersioned(ctx, op, dst, now)
	}

	switch op.Kind {
	case wire.KindChange:
		return dst, n.store.NotLinearizable()

	case wire.KindRead:
		o, err := n.store.Read(ctx, op.Key)
		if err != nil {
			return dst, err
		}
		// If the bucket has become linearizable since the test above, o may be a version that is
		// not yet durable.
		if n.store.IsVersioned(op.Key) {
			return dst, standalone.ErrRuleChanged
		}
		return n.appendValues(dst, op, n.store.Resolve(op.Key, o).ValuesAt(now), now), nil

	case wire.KindPage:
		if op.Part != wire.AllKeys {
			return dst, &wire.MessageError{Kind: op.Kind, Reason: "no such partition"}
		}
		newIter := n.store.Iter
		if op.Reverse {
			newIter = n.store.ReverseIter
		}
		r := wire.Request{Lower: op.Lower, Upper: op.Upper, Entries: op.Limit}
		return n.page(ctx, newIter, &r, append(dst, byte(wire.StatusOK)), op)
	}

	// op is a write or a batch. end is its expiry time.
	end, err := op.EndsAt(now)
	if err != nil {
		return dst, err
	}

	if op.OnlyExpiry {
		err := n.store.ChangeExpiry(ctx, op.Key, op.Context, end, op.Durability)
		return wire.AppendWritten(dst, op.Context, nil), tooLate(err)
	}

	first := wire.Write{Key: op.Key, Value: op.Value, Tombstone: op.Tombstone}
	writes := []standalone.ExpiringWrite{{Write: first, Expires: end}}
	for _, w := range op.Others {
		writes = append(writes, standalone.ExpiringWrite{Write: w, Expires: end})
	}

	has := writes[0].Values() // the values that the key has after the write
	if op.HasContext {
		has, err = n.store.Replace(ctx, writes[0], op.Context, now, op.Durability)
	} else {
		err = n.store.WriteAll(ctx, writes, op.Durability)
	}

	if op.Kind == wire.KindBatch {
		return wire.AppendBatchResponse(dst, nil), tooLate(err)
	}

	// The context covers the written value alone, because the client has not read its siblings.
	own := writes[0].Values().Siblings
	if len(has.Siblings) > len(own) {
		seen := n.store.AppendPartialContext(nil, op.Key, own, true)
		return wire.AppendWritten(dst, seen, nil), tooLate(err)
	}
	return n.appendWritten(dst, op.Key, has.Siblings), tooLate(err)
}

// contextBufferBytes fits the causal context of a key with a few siblings.
const contextBufferBytes = 64

// appendValues appends the response to a read of an unversioned key that has these values.
func (n *Node) appendValues(dst []byte, op *wire.Op, values []version.Sibling, now int64) []byte {
	var buf [contextBufferBytes]byte
	seen := n.store.AppendCausalContext(buf[:0], op.Key, values)
	dst = wire.AppendValuesResponse(dst, op, values, seen, nil)
	return wire.Detail{Now: now}.AppendTo(dst, op)
}

// appendWritten appends the response to a write that leaves an unversioned key with these values.
func (n *Node) appendWritten(dst, key []byte, values []version.Sibling) []byte {
	var buf [contextBufferBytes]byte
	return wire.AppendWritten(dst, n.store.AppendCausalContext(buf[:0], key, values), nil)
}

// executeVersioned serves a request for one versioned key.
func (n *Node) executeVersioned(ctx context.Context, op *wire.Op, dst []byte, now int64) ([]byte,
	error) {
	turn, err := n.holds.Await(ctx, op)
	if err != nil {
		return dst, err
	}
	if turn != nil {
		defer n.holds.Done(turn, nil, nil, nil)
		now = time.Now().UnixMilli() // a TTL counts from the end of the wait
	}

	end, err := op.EndsAt(now)
	change, wrong := linear.ChangeOf(op, 0) // wrong is the error for an invalid request
	if err = cmp.Or(err, wrong); err != nil {
		return dst, err
	}

	r := cas.Request{IsRead: op.Kind == wire.KindRead, Write: change, Expires: end,
		ShowsExpiry: op.SeesDefaultTTL(n.store.Caches())}
	err = n.store.Change(ctx, op.Key, &r, now, op.TellDetail || change.If == wire.IfRevision)
	if err = cmp.Or(err, r.Err); err != nil {
		if _, isNotMet := err.(*wire.ConditionError); isNotMet && op.Kind == wire.KindWrite {
			err = linear.ErrNotAsRead
		}
		return dst, tooLate(err)
	}

	switch op.Kind {
	case wire.KindRead:
		dst = wire.AppendReadOutcome(dst, op, &r.Outcome)
		return wire.Detail{Revision: r.Revision, Now: now}.AppendTo(dst, op), nil
	case wire.KindWrite:
		return wire.AppendWriteOutcome(dst, &r.Outcome), nil
	}
	return wire.AppendOutcome(dst, &r.Outcome), nil
}

// serveAdmin serves a KindExplain or KindMembers request. The response is JSON.
func (n *Node) serveAdmin(ctx context.Context, req, dst []byte) []byte {
	var change ring.Change
	op, err := wire.DecodeOp(req)
	if err != nil {
		n.Counters.Malformed.Add(1)
		return wire.AppendError(dst, err)
	}
	if len(op.Change) > 0 {
		err = json.Unmarshal(op.Change, &change)
	}

	isConversion := change.Do == ring.Convert || change.Do == ring.Abort
	isSetting := change.Do == ring.Bucket || change.ChangesOnlyBucketSettings()
	isUnsupported := len(op.Change) > 0 && !isConversion && !isSetting

	var result any
	switch {
	case err != nil || isUnsupported:
		return n.serveRequest(ctx, req, dst) // rejects it as malformed
	case n.draining.Load():
		err = wire.ErrDraining
	case op.Kind == wire.KindExplain:
		if err = op.CheckStandalone(); err == nil {
			result, err = n.store.Explain(ctx, op.Key, time.Now().UnixMilli())
		}
	case isConversion:
		result, err = n.changeConversion(ctx, change, op.OnlyPlan)
	case isSetting:
		if change.Do == ring.Bucket {
			err = n.store.SetRule(ctx, change, op.OnlyPlan, n.clock.passed)
		} else {
			err = n.store.Configure(ctx, change, op.OnlyPlan)
		}
		if err != nil {
			return op.AppendError(dst, tooLate(err))
		}
		fallthrough
	default:
		result, err = n.store.Members(op.OnlyPlan && len(op.Change) == 0)
	}

	if err != nil {
		return wire.AppendOpError(dst, err)
	}

	text, err := json.Marshal(result)
	if err != nil {
		panic(err) // all fields can be encoded
	}
	return append(append(dst, byte(wire.StatusOK)), text...)
}

// Buckets returns the bucket rules of a standalone node. The plain layout has none.
func (n *Node) Buckets() (ring.Rules, error) { return n.store.Rules() }

// PutAll writes pairs atomically, replacing any existing values. It does not accept a causal
// context. It returns the same errors that a client would receive.
func (n *Node) PutAll(ctx context.Context, pairs []client.Pair, o client.WriteOptions) error {
	if n.draining.Load() {
		n.Counters.Refused.Add(1)
		return wire.ErrDraining
	}
	if err := checkLevel(o.Level); err != nil {
		return err
	}

	start := time.Now()
	err := n.store.PutAll(ctx, pairs, o)
	n.Counters.Ops[wire.KindApply].Record(time.Since(start), err == nil)
	for _, pair := range pairs {
		n.Counters.Keys.Note(pair.Key, len(pair.Value))
	}
	// Encoding and decoding the error gives it the form that a client would receive.
	if err != nil {
		_, err = wire.DecodeResponse(wire.AppendOpWriteError(nil, tooLate(err)))
	}
	return err
}
