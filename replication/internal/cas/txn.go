package cas

import (
	"bytes"
	"fmt"

	"kvd/replication/wire"
)

// Txn is the transaction of a [Request]. It also receives the result. This file evaluates its
// reads, checks and writes. A transaction on several keys commits by writing them all to one Paxos
// record of the partition, the commit record; see commitrecord.go.
type Txn struct {
	*wire.Txn
	Expiries []uint64       // expiry time of each write in Unix milliseconds; nil if none has one
	Result   wire.TxnResult // valid once the request is done without an error; Node is not set

	// UsesCommitRecord makes a transaction use the commit record even if it has only one key. That
	// determines under which key a later leader finds the note that records its outcome; see
	// package attempt.
	UsesCommitRecord bool

	// OtherReadBytes is the size of the values that a Decide has read in other partitions.
	OtherReadBytes int64
	// LacksIntent is a result of a Commit: the partition knows nothing of the transaction any more.
	LacksIntent bool

	resolved []Record // of the writes, if there is an addition; see Resolve

	obstacle  *intent // must end before the transaction can be evaluated
	hasWaited bool    // for an intent

	locks   []*keyLock // the distinct keys, from admission until the transaction is done
	blocker int        // index of the lock that was last found not to be ready

	fetchedBytes int // size of the stored values that were learned for the transaction
	// reportedBytes is the size of those that any acceptor has reported; see Leader.ReserveForTxn.
	reportedBytes int
}

func (t *Txn) is(kind wire.StepKind) bool { return t.Step != nil && t.Step.Kind == kind }

// SpansKeys reports whether a transaction has more than one key, counting the Home by which it is
// routed. Only such a transaction needs the commit record, and only if it writes.
func SpansKeys(t *wire.Txn) bool {
	first := t.Home
	for key := range t.Keys() {
		if first == nil {
			first = key
		} else if !bytes.Equal(key, first) {
			return true
		}
	}
	return false
}

// applyTxn is [Request.apply] for a transaction on one key.
func (r *Request) applyTxn(old Record, at At, round uint64) Record {
	if !r.checkTxn(func([]byte) Record { return old }, round) || len(r.Txn.Writes) == 0 {
		return old
	}
	return r.Txn.write(0, at)
}

// maxReadBytes limits the values that a transaction reads. The leader may have to send them to the
// node that forwarded the request, through a queue of 8 MiB that other messages share.
const maxReadBytes = 4 << 20

var errReadsTooLarge = fmt.Errorf("%w: the values that it reads exceed %d bytes; read fewer keys",
	wire.ErrTxnTooLarge, maxReadBytes)

// CheckReadSize adds the size of the values in reads to size. It returns an error if a transaction
// may not return so much.
func CheckReadSize(reads []wire.KeyState, size int64) (sum int64, _ error) {
	for i := range reads {
		size += int64(len(reads[i].Value))
	}
	if size > maxReadBytes {
		return size, errReadsTooLarge
	}
	return size, nil
}

// Meets evaluates a check, which has the same meaning as the condition of a single-key write.
func Meets(s *wire.KeyState, c *wire.Check) bool {
	probe := Request{Write: wire.Change{If: c.If, Have: c.Have, At: c.At},
		Outcome: wire.Outcome{Version: s.Version}, Revision: s.Revision}
	return probe.conditionHolds(&Record{At: At(s.Version), Value: s.Value})
}

// checkTxn evaluates the reads and the checks of a transaction, and reports whether its writes may
// be applied. Otherwise it sets r.Err. recordOf must not return an expired value.
func (r *Request) checkTxn(recordOf func(key []byte) Record, round uint64) bool {
	t := r.Txn

	// Discard the result of an evaluation in an earlier round.
	r.Err = nil
	t.Result.Reads = nil
	t.Result.Writes = nil

	for _, key := range t.Reads {
		rec := recordOf(key)
		t.Result.Reads = append(t.Result.Reads, rec.State(r.Generation, r.ShowsExpiry))
	}
	if _, r.Err = CheckReadSize(t.Result.Reads, t.OtherReadBytes); r.Err != nil {
		return false
	}

	for i, c := range t.Checks {
		// A version is a position (see At), so no version of a later round can exist yet.
		if c.If == wire.IfVersion && At(c.At).Round() > round {
			r.Err = wire.ErrFuture
			return false
		}

		rec := recordOf(c.Key)
		if state := rec.State(r.Generation, r.ShowsExpiry); !Meets(&state, &c) {
			r.Err = &wire.CheckError{Index: i, TxnResult: t.Result}
			return false
		}
	}

	r.Err = t.Resolve(recordOf, r.ShowsExpiry)
	return r.Err == nil
}

// SetExpiries computes the expiry times of the writes, whose TTLs count from now.
func (t *Txn) SetExpiries(now int64) (err error) {
	if !t.Ends() {
		return nil
	}
	t.Expiries = make([]uint64, len(t.Writes))
	for i := range t.Writes {
		if t.Expiries[i], err = t.Writes[i].EndsAt(now); err != nil {
			return err
		}
	}
	return nil
}

// Resolve computes the sums of a transaction whose checks are met, and records them in their slots.
// An addition has the same meaning as that of a single-key write. recordOf must not return an
// expired value.
func (t *Txn) Resolve(recordOf func(key []byte) Record, showsExpiry bool) error {
	t.resolved = nil
	if !t.Adds() {
		return nil
	}

	all := make([]Record, len(t.Writes))
	for i := range all {
		all[i] = t.Record(i)
	}
	last := &all[len(all)-1]
	isCopied := false // the request may be evaluated again
	for i, w := range t.Writes {
		if !w.Add {
			continue
		}
		add := Request{Write: wire.Change{Do: wire.DoAdd, By: w.By}, Expires: all[i].Expires,
			HidesExpiry: w.HidesExpiry, KeepsExpiry: w.HidesExpiry, ShowsExpiry: showsExpiry}
		if all[i] = add.apply(recordOf(w.Key), 1, 0); add.Err != nil { // write sets the position
			return add.Err
		}
		if w.Slot == 0 {
			continue
		}
		if !isCopied {
			last.Value, isCopied = bytes.Clone(last.Value), true
		}
		wire.RecordSum(last.Value[w.Slot:], new(all[i].State(0, false)))
	}
	t.resolved = all
	return nil
}

// Record returns what the i-th write leaves, without a position. Resolve must have succeeded.
func (t *Txn) Record(i int) Record {
	if t.resolved != nil {
		return t.resolved[i]
	}
	w := &t.Writes[i]
	rec := Record{Deleted: w.Delete, Value: w.Value}
	if t.Expiries != nil {
		rec.Expires = t.Expiries[i]
		rec.HidesExpiry = w.HidesExpiry
	}
	return rec
}

// write returns the record of the i-th write, with the version at, and adds it to the result.
func (t *Txn) write(i int, at At) Record {
	rec := t.Record(i)
	rec.At, rec.Version = at, at
	state := rec.State(0, false) // a record that exists or is a tombstone needs no generation
	if !t.Writes[i].Add {
		state.Value = nil
	}
	t.Result.Writes = append(t.Result.Writes, state)
	return rec
}

// State returns the record as a transaction reports it.
// For the arguments, see [Record.Revision] and [Record.VisibleExpiry].
func (r *Record) State(generation uint64, showsExpiry bool) wire.KeyState {
	s := wire.KeyState{Revision: r.Revision(generation)}
	if r.Exists() {
		s.Value = r.Value
		s.Version = uint64(r.Version)
		s.Expires = r.VisibleExpiry(showsExpiry)
	}
	return s
}
