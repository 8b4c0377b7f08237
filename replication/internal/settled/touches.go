package settled

import (
	"encoding/binary"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// touches tells the owners of keys in cache buckets that those have been read. The leader of a
// partition spares such keys when it evicts, and takes no part in a settled read. Any owner may be
// the leader by then.
//
// The body of a MsgTouches is a list of u64; see replica.RecencyHash.
type touches struct {
	id      uint64 // of the timer, or 0
	pending []peerTouches
}

type peerTouches struct {
	to   ring.NodeID
	body []byte
}

const (
	touchDelay    = 100 * time.Millisecond
	maxTouchBytes = 4 << 10
)

func (r *Reader) touch(key []byte, part ring.Partition) {
	e, t := r.env, &r.touches
	hash := replica.RecencyHash(key)
	for _, id := range e.Place.Owners(part) {
		if id == e.Self {
			replica.TouchHash(e.Replica, hash)
			continue
		}
		p := t.of(id)
		if p.body = binary.LittleEndian.AppendUint64(p.body, hash); len(p.body) >= maxTouchBytes {
			p.send(e)
		}
	}

	if t.id == 0 && len(t.pending) > 0 {
		t.id = e.NewID()
		e.Begin(t.id, t)
		e.WakeAt(t.id, e.Now.Since+touchDelay)
	}
}

func (t *touches) of(id ring.NodeID) *peerTouches {
	for i := range t.pending {
		if t.pending[i].to == id {
			return &t.pending[i]
		}
	}
	t.pending = append(t.pending, peerTouches{to: id})
	return &t.pending[len(t.pending)-1]
}

func (p *peerTouches) send(e *env.Env) {
	if len(p.body) > 0 && e.Reachable(p.to) {
		e.Send(p.to, env.ClassRequest, &env.Message{Kind: env.MsgTouches, Body: p.body})
	}
	p.body = p.body[:0]
}

// Wake sends what has accumulated.
func (t *touches) Wake(e *env.Env) {
	for i := range t.pending {
		t.pending[i].send(e)
	}
	e.End(t.id)
	*t = touches{}
}

func (r *Reader) peerTouches(_ ring.NodeID, m *env.Message) {
	for b := m.Body; len(b) >= 8; b = b[8:] {
		replica.TouchHash(r.env.Replica, binary.LittleEndian.Uint64(b))
	}
}
