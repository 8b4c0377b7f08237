package replica

import (
	"sync"

	"kvd/replication/internal/cas"
	"kvd/replication/ring"
)

// PaxosRequest is a partition leader's request to this acceptor, and its response; see
// acceptor.respond. It is pooled together with its Work, which refers to it as Work.Question.
type PaxosRequest struct {
	Request, Response cas.Message
	NeedsSync         bool // the response must wait for a sync of the store
	IsDeferred        bool // there is no response; see Replica.PauseCommits
	IsUnused          bool // the partition has never had an object here; see env.FlagUnused

	work Work   // its Question is this request
	kept []byte // the bytes that keep has copied
}

// maxKeptBytes is the largest capacity of PaxosRequest.kept that is recycled.
const maxKeptBytes = 8 << 10

var paxosRequests = sync.Pool{New: func() any { return new(PaxosRequest) }}

// NewPaxosWork returns a WorkPaxos for the request m. The key and the value of m must not change
// while the Work is in use, unless the caller calls [PaxosRequest.CopyRequest].
func NewPaxosWork(part ring.Partition, m *cas.Message) *Work {
	q := paxosRequests.Get().(*PaxosRequest)
	w := &q.work
	q.Request = *m
	w.Kind = WorkPaxos
	w.Part = part
	w.Key = m.Key
	w.Question = q
	// A new leader must complete pending transactions, so a promise tells it whether the partition
	// has a commit record. A closed round has no leader; see cas.Closed.
	if m.Kind == cas.Promise && m.Leader != cas.Closed {
		w.Key = cas.CommitKey(part)
	}
	return w
}

// CopyRequest replaces the key and the value of the request with copies that q owns.
func (q *PaxosRequest) CopyRequest() {
	m := &q.Request
	m.Key = q.keep(m.Key)
	m.Record.Value = q.keep(m.Record.Value)
	if len(m.Key) > 0 {
		q.work.Key = m.Key
	}
}

// keep returns a copy of b that is valid until q is recycled.
func (q *PaxosRequest) keep(b []byte) []byte {
	if len(b) == 0 {
		return nil
	}
	at := len(q.kept)
	q.kept = append(q.kept, b...)
	return q.kept[at:len(q.kept):len(q.kept)]
}

// ReusePaxosWork recycles a Work from NewPaxosWork after the event loop has handled its result. A
// Work that needs a sync is delivered twice, when it is visible and when it is durable, and is
// recycled only the second time. The caller must not use w afterwards. The memory is zeroed, so
// that such a use fails in tests.
func ReusePaxosWork(w *Work) {
	q := w.Question
	if q.NeedsSync && !w.Result.Durable {
		return
	}
	kept := q.kept
	if cap(kept) > maxKeptBytes {
		kept = nil
	}
	clear(kept)
	*q = PaxosRequest{}
	q.kept = kept[:0]
	paxosRequests.Put(q)
}
