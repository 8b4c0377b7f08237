package quorum

import (
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// OpState is the state of a quorum operation.
type OpState struct {
	RetainedBytes int  // of a write that has responded
	IsRepairing   bool // a read is performing read repair
	// FetchesObject and FetchesPage report that a read or a scan has queried two replicas, and has
	// requested more than a digest from the second.
	FetchesObject, FetchesPage bool
}

// Inspect returns the state of an operation, or the zero value if it is not a quorum operation.
func Inspect(op env.Operation) (s OpState) {
	switch op := op.(type) {
	case *putOp:
		if op.replied {
			s.RetainedBytes = len(op.object)
		}
	case *getOp:
		s.IsRepairing, s.FetchesObject = op.isRepairing, len(op.queries) == 2 && op.queries[1].full
	case *scanOp:
		s.FetchesPage = len(op.pages) == 2 && op.pages[1].full
	}
	return s
}

// ResumeWrite continues a write that was admitted under an earlier topology: from its beginning
// if err is nil, and otherwise after its local write has failed with err.
func ResumeWrite(mode env.Mode, from env.Origin, op wire.Op, need int, err error) {
	qm := mode.(*Mode)
	p := &putOp{mode: qm, from: from, op: op, part: ring.PartitionOf(op.Key), need: need,
		deadline: qm.env.Now.Since + time.Second}
	if err != nil {
		p.localWriteFailed(qm.env, err)
		return
	}
	p.begin(qm.env)
}

// RetryWhenNotReady begins a write, clears Env.Ready, and fails the local write so that it is
// retried. It returns the number of local writes that have begun, and discards all effects.
func RetryWhenNotReady(mode env.Mode, op wire.Op) (writes int) {
	qm := mode.(*Mode)
	e := qm.env
	before := len(e.Effects)
	p := &putOp{mode: qm, from: env.Origin{Node: "n2", Token: 1}, op: op, part: ring.PartitionOf(op.Key),
		need: 2, deadline: e.Now.Since + time.Second}
	p.begin(e)
	e.Ready = false
	p.localWriteFailed(e, replica.ErrStale)
	e.Ready = true
	e.End(p.id)

	for _, f := range e.Effects[before:] {
		if f.Work != nil {
			writes++
		}
	}
	e.Effects = e.Effects[:before]
	return writes
}
