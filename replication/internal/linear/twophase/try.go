package twophase

import (
	"errors"
	"slices"

	"kvd/replication/internal/cas"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Host runs a Try. The Try calls exactly one of the last three methods, unless it is aborted first.
type Host interface {
	// Send sends a step to the leader of its partition. Unless done is nil, it gets the response
	// after Send has returned.
	Send(step *wire.Txn, done func(response []byte))
	// Decide submits the share of the home, once all other partitions are prepared.
	Decide(t *cas.Txn)
	// Retry means that another try may succeed.
	Retry(mayWait bool)
	// Fail means that the transaction is refused. A *wire.CheckError has only its Index.
	Fail(err error, response []byte)
}

// Try is one attempt to commit a transaction, up to its Decide.
type Try struct {
	plan *Plan
	host Host
	step wire.Step

	isLocked     []bool // for each participant: it has responded, and may have an intent
	next         int    // the first participant that has no Prepare, apart from first
	first        int    // the participant that is prepared before the others, or -1
	pending      int    // Prepares without a response
	pendingBytes int64
	readBytes    int64
	isAborted    bool
	result       wire.TxnResult
}

// maxPendingBytes limits the Prepares in flight, which share the queues to the peers.
const maxPendingBytes = 2 << 20

// NewTry returns a try with the ID, the home, the age and the time of step.
func (p *Plan) NewTry(host Host, step wire.Step) *Try {
	t := &Try{plan: p, host: host, step: step, first: p.contended,
		isLocked: make([]bool, len(p.others))}
	t.result.Reads = make([]wire.KeyState, len(p.whole.Reads))
	t.result.Writes = make([]wire.KeyState, len(p.whole.Writes))
	if len(p.others) == 1 {
		t.first = 0
	}
	return t
}

// ID identifies the try in intents and marks.
func (t *Try) ID() uint64 { return t.step.ID }

// Begin sends the first Prepares.
func (t *Try) Begin() {
	if t.first >= 0 {
		t.prepare(t.first)
		return
	}
	t.advance()
}

func (t *Try) advance() {
	for ; t.next < len(t.plan.others) && t.pendingBytes < maxPendingBytes; t.next++ {
		if t.next != t.first {
			t.prepare(t.next)
		}
	}
	if t.pending > 0 {
		return
	}

	step := t.step
	step.Kind = wire.Decide
	home := t.plan.home.Txn
	home.Step = &step
	if t.plan.whole.RecordsVersions {
		home.Writes = t.plan.withVersions(t.result.Writes)
	}
	t.host.Decide(&cas.Txn{Txn: &home, OtherReadBytes: t.readBytes})
}

func (t *Try) prepare(i int) {
	step := t.step
	step.Kind = wire.Prepare
	step.MayWait = i == t.first
	request := t.plan.others[i].Txn
	request.Step = &step

	size := request.Size()
	t.pending++
	t.pendingBytes += size
	t.host.Send(&request, func(response []byte) {
		t.pending--
		t.pendingBytes -= size
		t.prepared(i, response)
	})
}

var errMismatch = &wire.MessageError{Kind: wire.KindTransact,
	Reason: "the response does not match the share of the partition"}

// prepared handles the response to a Prepare.
func (t *Try) prepared(i int, response []byte) {
	body, err := wire.DecodeResponse(response)
	isInDoubt := errors.Is(err, wire.ErrInDoubt)
	t.isLocked[i] = err == nil || isInDoubt
	if t.isAborted {
		t.unlock(i)
		return
	}

	s := &t.plan.others[i]
	if err == nil {
		if err = t.addResult(s, body); err == nil {
			t.advance()
			return
		}
		response = wire.AppendOpError(nil, err)
	}

	failed, isCheck := errors.AsType[*wire.CheckError](err)
	switch {
	case errors.Is(err, wire.ErrLocked):
		t.plan.contended = i
		t.host.Retry(i != t.first)
	case isInDoubt: // whatever became of the Prepare, this try has no Decide
		t.host.Retry(false)
	case isCheck && failed.Index < len(s.checks):
		failed.Index = int(s.checks[failed.Index])
		failed.Reads = nil
		t.host.Fail(failed, nil)
	case isCheck:
		t.host.Fail(errMismatch, wire.AppendOpError(nil, errMismatch))
	default:
		t.host.Fail(err, response)
	}
}

func (t *Try) addResult(s *share, body []byte) error {
	own, err := wire.DecodeTxnResult(body)
	if err != nil || !s.addResult(&t.result, &own) {
		return errMismatch
	}
	t.readBytes, err = cas.CheckReadSize(own.Reads, t.readBytes)
	return err
}

// Abort ends a try whose mark has not been proposed. A partition whose Prepare is in flight gets
// its Abort after the response, which an Abort could otherwise overtake.
func (t *Try) Abort() {
	t.isAborted = true
	for i := range t.isLocked {
		t.unlock(i)
	}
}

func (t *Try) unlock(i int) {
	if t.isLocked[i] {
		t.isLocked[i] = false
		t.host.Send(NewStep(wire.Abort, t.step.ID, t.plan.parts[i]), nil)
	}
}

// NewStep returns a step without keys.
func NewStep(kind wire.StepKind, id uint64, to ring.Partition) *wire.Txn {
	return &wire.Txn{Home: cas.CommitKey(to), Step: &wire.Step{Kind: kind, ID: id}}
}

// Result returns the result of the whole transaction, given that of its Decide.
func (t *Try) Result(home *wire.TxnResult) *wire.TxnResult {
	t.plan.home.addResult(&t.result, home)
	t.result.Now = t.step.Now
	return &t.result
}

// CheckError returns the error of the whole transaction, given that of its Decide. All other checks
// were met, and their keys were still locked.
func (t *Try) CheckError(home *wire.CheckError) *wire.CheckError {
	s := &t.plan.home
	whole := &wire.CheckError{Index: int(s.checks[home.Index])}
	whole.Now = home.Now
	whole.Reads = slices.Clone(t.result.Reads)
	s.addReads(&whole.TxnResult, &home.TxnResult)
	return whole
}
