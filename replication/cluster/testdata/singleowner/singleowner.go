// Package singleowner is an example of a replication mode, for tests. The first owner of a
// partition executes all reads and writes of the bucket "solo", so concurrent writes are ordered
// and leave no siblings. The other owners receive the data only through anti-entropy, and the
// bucket is unavailable while the first owner is down.
//
// The mode ignores conditions and expiry, does not detect duplicated messages, and does not hand a
// partition over when its first owner changes. A write is lost if the first owner loses its disk
// before anti-entropy has copied the write.
package singleowner

import (
	"bytes"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

const (
	msgRequest  = env.FirstModeKind     // Body is a client's request
	msgResponse = env.FirstModeKind + 1 // Body is its response
	forOwner    = env.FirstModePurpose
)

type mode struct {
	env    *env.Env
	guards env.Guards
}

// Spec declares the mode. It has no inline reads, because only the first owner is up to date.
var Spec = env.ModeSpec{
	Name: "single-owner",
	Serves: func(key []byte, _ version.Policy) bool {
		return bytes.HasPrefix(key, []byte("solo/"))
	},
	New: func(e *env.Env, g env.Guards) env.Mode { return &mode{e, g} },
}

func (m *mode) Routes() env.Routes {
	return env.Routes{
		Messages: env.MessageHandlers{msgRequest: m.requested, msgResponse: m.responded},
		Work:     env.WorkHandlers{forOwner: m.workDone},
	}
}

func (*mode) OwnersChanged(ring.Partition, *ring.Placement) {}
func (*mode) RulesChanged()                                 {}
func (*mode) Tick() time.Duration                           { return env.Never }

// request is a client request that waits for the first owner.
type request struct {
	id      uint64
	from    env.Origin
	isWrite bool
}

func (m *mode) Start(from env.Origin, op wire.Op, raw []byte, deadline time.Duration) {
	e := m.env
	owner := e.Place.Owners(ring.PartitionOf(op.Key))[0]
	switch {
	case op.Kind == wire.KindWrite && !m.guards.Gate.MayBegin(from, op, raw, deadline):
		return
	case !e.Reachable(owner):
		e.Reject(from, &wire.UnavailableError{Need: 1})
		return
	}

	r := &request{id: e.NewID(), from: from, isWrite: op.Kind == wire.KindWrite}
	e.Begin(r.id, r)
	e.WakeAt(r.id, deadline)
	msg := &env.Message{Kind: msgRequest, ID: r.id, Key: op.Key, Body: raw}
	if owner == e.Self {
		m.requested(owner, msg)
		return
	}
	e.Send(owner, env.ClassRequest, msg)
}

// Wake fails the request at its deadline.
func (r *request) Wake(e *env.Env) {
	e.End(r.id)
	if r.isWrite {
		e.Respond(r.from, wire.AppendOpWriteError(nil, &wire.InDoubtError{Need: 1}))
		return
	}
	e.Reject(r.from, &wire.UnavailableError{Need: 1})
}

// requested executes a request on the first owner. The node lets the request time out if it does
// not know its incarnation yet or is catching up, because it could reuse a dot or miss a write.
func (m *mode) requested(from ring.NodeID, msg *env.Message) {
	op, err := wire.DecodeOp(bytes.Clone(msg.Body))
	if err != nil || !m.env.Ready || !m.guards.CatchUp.ReadsCount(ring.PartitionOf(op.Key)) {
		return
	}

	w := &replica.Work{Kind: replica.WorkRead, For: forOwner, From: from, ID: msg.ID,
		Part: ring.PartitionOf(op.Key), Key: op.Key}
	if op.Kind == wire.KindWrite {
		w.Kind = replica.WorkUpdate
		w.Value = op.Value
		w.Tombstone = op.Tombstone
		w.Blind = true
		w.Durability = lsm.Sync
	}
	m.env.Do(w)
}

// workDone responds with the object that was read, or once the write is durable.
func (m *mode) workDone(w *replica.Work) {
	e := m.env
	o := &w.Result.Object
	msg := &env.Message{Kind: msgResponse, ID: w.ID, Key: w.Key}
	nodes := []ring.NodeID{e.Self}

	switch isWrite := w.Kind == replica.WorkUpdate; {
	case w.Result.Err != nil && isWrite:
		msg.Body = wire.AppendOpWriteError(nil, w.Result.Err)
	case w.Result.Err != nil:
		msg.Body = wire.AppendOpError(nil, w.Result.Err)
	case !isWrite:
		op := &wire.Op{Kind: wire.KindRead, Key: w.Key}
		msg.Body = wire.AppendReadResponse(nil, op, o, e.Now.WallMillis, e.Config.Cluster, nodes)
	case w.Result.Durable:
		msg.Body = wire.AppendWriteResponse(nil, version.Context{Clock: o.Clock}, o.MaxStamp(),
			e.Config.Cluster, w.Key, nodes)
	default: // the write is visible; workDone is called again when it is durable
		return
	}

	if w.From == e.Self {
		m.responded(e.Self, msg)
		return
	}
	e.Send(w.From, env.ClassRequest, msg)
}

// responded relays the first owner's response to the client.
func (m *mode) responded(_ ring.NodeID, msg *env.Message) {
	if r, ok := m.env.Ops[msg.ID].(*request); ok {
		m.env.End(r.id)
		m.env.Respond(r.from, bytes.Clone(msg.Body))
	}
}
