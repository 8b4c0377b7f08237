package settled

import (
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Takes reports whether a request is a read that a settled key can serve. It is safe for
// concurrent use.
func Takes(op *wire.Op) bool {
	return op.Kind == wire.KindRead && op.Level == ring.Quorum && !op.Synced
}

// single is a request for one key.
type single struct {
	reader                 *Reader
	from                   env.Origin
	key, raw               []byte
	deadline               time.Duration
	tellExpiry, tellDetail bool
	queue                  [1]item // the memory of Reader.queue while this is its only key
}

// Read serves a valid request for which Takes is true. It takes ownership of raw, the encoding of
// op. Without raw, it refuses a key that is not settled as overloaded.
func (r *Reader) Read(from env.Origin, op *wire.Op, raw []byte, deadline time.Duration) {
	s := &single{reader: r, from: from, key: op.Key, raw: raw, deadline: deadline,
		tellExpiry: op.TellExpiry, tellDetail: op.TellDetail}
	if r.queue == nil {
		r.queue = s.queue[:0]
	}
	r.queue = append(r.queue, item{key: op.Key, client: s, deadline: deadline})
}

func (s *single) collected(e *env.Env, _ int32, f *finding) {
	switch {
	case f.isSettled && (!s.tellDetail || f.hasRevision()):
	case s.raw == nil:
		e.Respond(s.from, []byte{byte(wire.StatusOverloaded)})
		return
	default:
		s.reader.Serve(s.from, s.raw, s.deadline)
		return
	}

	op := wire.Op{Kind: wire.KindRead, Key: s.key, TellExpiry: s.tellExpiry,
		TellDetail: s.tellDetail}
	if !f.isRecord {
		nodes := make([]ring.NodeID, 0, 4) // on the stack
		for i, id := range f.owners {
			if f.reported&(1<<i) != 0 {
				nodes = append(nodes, id)
			}
		}
		if len(f.object.Siblings) > 1 && len(f.object.ValuesAt(f.now)) > 1 {
			e.Counts.Siblings++
		}
		e.Respond(s.from,
			wire.AppendReadResponse(nil, &op, &f.object, f.now, e.Config.Cluster, nodes))
		return
	}

	const headBytes = 64
	state := f.state()
	o := wire.Outcome{HasValue: state.Version != 0, Value: state.Value, Version: state.Version,
		Expires: state.Expires, Node: leaderOf(e, f.part)}
	response := wire.AppendReadOutcome(make([]byte, 0, headBytes+len(o.Value)), &op, &o)
	e.Respond(s.from, wire.Detail{Revision: state.Revision, Now: f.now}.AppendTo(response, &op))
}

// hasRevision reports whether a client may use the revision of a settled key in a condition. That
// of a key without a record is the generation that its leader knows, which may be an earlier one.
func (f *finding) hasRevision() bool { return !f.isRecord || f.record.At != 0 }

// state returns the state of a settled key. Outside linearizable buckets it has the most recently
// written value, with the version 1.
func (f *finding) state() wire.KeyState {
	if f.isRecord {
		return f.record.State(f.generation, !f.isCached)
	}
	if values := f.object.ValuesAt(f.now); len(values) > 0 {
		return wire.KeyState{Value: values[0].Value, Version: 1, Expires: values[0].Expires}
	}
	return wire.KeyState{}
}
