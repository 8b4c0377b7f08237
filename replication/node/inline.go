package node

import (
	"errors"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/standalone"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// The methods here serve the most common requests of a standalone node without a worker. They are
// only a shortcut: Call serves every request that they decline, including all invalid requests.
//
// The last argument of Record says whether a request has succeeded, for the metrics.

// TryCall serves a request that does not block, and returns false for a request that needs Call. It
// runs on the goroutine that reads the connection, which saves a goroutine switch, but any delay
// would hold up all other requests on the stream. It therefore serves only reads of data in memory,
// and unsynced writes while commits are not stalled.
//
// The response is appended to dst. Neither req nor dst is retained. Gets and puts do not allocate.
func (n *Node) TryCall(req, dst []byte) ([]byte, bool) {
	switch kind, d := peekRequest(req); {
	case kind == wire.KindGet:
		return n.tryGet(req, dst)
	case kind == wire.KindRead:
		return n.tryRead(req, dst)
	case kind.Writes() && d == lsm.NoSync:
		start := time.Now()
		resp, ok := n.tryWrite(req, dst)
		if ok {
			isOK := wire.Status(resp[len(dst)]) == wire.StatusOK
			n.Counters.Ops[kind].Record(time.Since(start), isOK)
		}
		return resp, ok
	}
	return dst, false
}

// tryGet serves a get from memory. It leaves disk reads and errors to Call.
func (n *Node) tryGet(req, dst []byte) ([]byte, bool) {
	r, err := wire.DecodeRequest(req)
	if err != nil || n.draining.Load() {
		return dst, false
	}

	start := time.Now()
	resp, done, err := n.store.TryAppendGetResponse(dst, r.Key)
	switch {
	case !done || (err != nil && err != lsm.ErrNotFound):
		return dst, false
	case err != nil:
		resp = wire.AppendError(dst, err)
	}

	n.Counters.Ops[wire.KindGet].Record(time.Since(start), true)
	n.evictor.Touch(r.Key)
	n.Counters.Keys.Note(r.Key, len(resp)-len(dst))
	return resp, true
}

// tryRead is tryGet for a request in the cluster protocol.
func (n *Node) tryRead(req, dst []byte) ([]byte, bool) {
	op, err := wire.DecodeOp(req)
	if err != nil || n.member != nil || n.checkOp(&op) != nil || op.Synced {
		return dst, false
	}

	start := time.Now()
	buf := ReadBuffers.Get().(*[ReadBufferBytes]byte)
	defer ReadBuffers.Put(buf)

	var one [1]version.Sibling
	values, done := n.store.TryRead(one[:0], buf[:0], op.Key, start.UnixMilli())
	if !done {
		return dst, false
	}

	resp := n.appendValues(dst, &op, values, start.UnixMilli())
	n.Counters.Ops[wire.KindGet].Record(time.Since(start), true)
	n.Counters.Keys.Note(op.Key, len(resp)-len(dst))
	return resp, true
}

// TryDefer applies a write without waiting for it to become durable. The response must not be sent
// until Settle has returned. Like TryCall, TryDefer does not block: it leaves writes that would
// block (during a write stall, for example) and writes that fail to Call.
func (n *Node) TryDefer(req, dst []byte) (resp []byte, tag byte, ok bool) {
	kind, d := peekRequest(req)
	if !kind.Writes() || (d != lsm.Sync && d != lsm.Async) {
		return dst, 0, false
	}
	resp, ok = n.tryWrite(req, dst)
	return resp, tagOf(kind, d), ok
}

// tryWriteOp is tryWrite for a write in the cluster protocol that is equivalent to a basic put. The
// other writes, which have a causal context, a tombstone or an expiry (Op.Ends), read the old value
// first.
func (n *Node) tryWriteOp(req, dst []byte) ([]byte, bool) {
	op, err := wire.DecodeOp(req)
	if err != nil || n.member != nil || n.checkOp(&op) != nil {
		return dst, false
	}
	if op.HasContext || op.Tombstone || op.Ends() {
		return dst, false
	}
	done, err := n.tryApply(&wire.Request{Kind: wire.KindPut, Key: op.Key, Value: op.Value})
	switch {
	case !done:
		return dst, false
	case err != nil:
		return wire.AppendOpWriteError(dst, err), true
	}
	return n.appendWritten(dst, op.Key, []version.Sibling{{Value: op.Value}}), true
}

// peekRequest returns the kind under which a request is counted, and its durability if it is a
// write. It does not validate the request.
func peekRequest(req []byte) (wire.Kind, lsm.Durability) {
	d := wire.Decode(req)
	kind := wire.Kind(d.Byte())
	if kind == wire.KindWrite {
		d.Uvarint() // the epoch
		d.Take(2)   // the flags and the consistency level
		kind = wire.KindPut
	}
	return kind, lsm.Durability(d.Byte())
}

// syncTag marks the tags of writes that have to survive a power loss.
const syncTag = 1 << 7

// tagOf returns the tag of a deferred write. The transport passes it back to Settle, which needs
// the kind for the metrics and the durability for the sync.
func tagOf(kind wire.Kind, d lsm.Durability) byte {
	if d == lsm.Sync {
		return byte(kind) | syncTag
	}
	return byte(kind)
}

// tryWrite applies a write, unless it is large, would block, or fails. It returns an error response
// only if the write is in doubt.
func (n *Node) tryWrite(req, dst []byte) ([]byte, bool) {
	if len(req) > replica.MaxInlineBytes || n.draining.Load() {
		return dst, false
	}
	if wire.Kind(req[0]) == wire.KindWrite {
		return n.tryWriteOp(req, dst)
	}

	r, err := wire.DecodeRequest(req)
	if err != nil {
		return dst, false
	}

	done, err := n.tryApply(&r)
	switch {
	case !done:
		return dst, false
	case err != nil:
		return wire.AppendWriteError(dst, err), true
	}
	return append(dst, byte(wire.StatusOK)), true
}

// tryApply applies r without blocking. If done is false, nothing was changed. An error means that
// the write is in doubt.
func (n *Node) tryApply(r *wire.Request) (done bool, err error) {
	done, err = n.store.TryWrite(r)
	if !done || (err != nil && !errors.Is(err, lsm.ErrInDoubt)) {
		return false, nil
	}
	n.Counters.Keys.NoteWrites(r)
	return true, err
}

// Settle makes the writes of TryDefer durable, at the strictest durability that any of them
// requested. This takes one sync, shared with other connections, or one write to the WAL file. A
// non-nil result replaces the responses to all these writes.
func (n *Node) Settle(tags []byte, arrived []time.Time) (instead []byte) {
	d := lsm.Async
	for _, tag := range tags {
		if tag&syncTag != 0 {
			d = lsm.Sync
			break
		}
	}

	err := standalone.Sync(n.db, d)
	now := time.Now()
	for i, tag := range tags {
		n.Counters.Ops[tag&^syncTag].Record(now.Sub(arrived[i]), err == nil)
	}
	if err == nil {
		return nil
	}
	return wire.AppendWriteError(nil, err)
}
