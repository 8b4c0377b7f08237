package wire

import (
	"encoding/binary"
	"errors"

	"kvd/replication/ring"
)

// Step makes a [Txn] one request of a two-phase commit; see package twophase. Only the members of a
// cluster may send one. Its encoding is:
//
//	kind u8 | id u64 | if Prepare: home u16 | age uvarint | now uvarint | may wait u8
//	| if Settle: for caches u8
type Step struct {
	Kind StepKind
	ID   uint64 // of one try of the transaction

	// IsForCaches lets a Settle pass a loss in the home, as the transaction itself may have.
	IsForCaches bool

	// The other fields are for Prepare and Decide.

	Home ring.Partition
	// Age orders the transactions that want the same key: the lower one may wait for the other.
	Age uint64
	// Now is the time from which all TTLs count, in Unix milliseconds.
	Now int64
	// MayWait means that the transaction holds no lock, so it can wait whatever its age.
	MayWait bool
}

// StepKind says what a [Step] does. Those after Prepare have no keys, and may be repeated.
type StepKind uint8

const (
	// Decide commits the transaction, with its checks and writes in the home. It is never sent.
	Decide StepKind = iota
	// Prepare evaluates the checks and reads in one partition, and stores an intent.
	Prepare // wire value
	// Commit applies the writes of an intent.
	Commit
	// Abort discards an intent.
	Abort
	// Settle asks the home for the outcome. It succeeds if the transaction has committed, and
	// otherwise fails with ErrAborted, or with ErrLocked if that is not decided yet.
	Settle
)

// ErrOnlyForMembers refuses a step that a client has sent.
var ErrOnlyForMembers error = txnError("only a member may send a step of a transaction")

// The errors of steps. No client gets them.
var (
	// ErrLocked means that a transaction is in the way. Nothing was written.
	ErrLocked = errors.New("another transaction is in progress")
	// ErrAborted means that a transaction will never commit.
	ErrAborted = errors.New("the transaction has been aborted")
)

// Locks reports whether s is a Prepare or a Decide. s may be nil.
func (s *Step) Locks() bool { return s != nil && s.Kind <= Prepare }

func (s *Step) appendTo(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint64(append(dst, byte(s.Kind)), s.ID)
	if s.Kind == Settle {
		return append(dst, flagIf(s.IsForCaches, 1))
	}
	if s.Kind != Prepare {
		return dst
	}
	dst = binary.LittleEndian.AppendUint16(dst, uint16(s.Home))
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, s.Age), uint64(s.Now))
	return append(dst, flagIf(s.MayWait, 1))
}

func (d *Decoder) step() *Step {
	s := &Step{Kind: StepKind(d.Byte()), ID: d.Fixed64()}
	switch s.Kind {
	case Prepare:
		s.Home = d.Partition()
		s.Age = d.Uvarint()
		s.Now = d.time()
		s.MayWait = d.flag(1)
	case Settle:
		s.IsForCaches = d.flag(1)
	case Commit, Abort:
		// These have no further fields.
	default:
		d.Fail("unknown step")
	}
	return s
}

// checkStep validates a transaction that is a step.
func (t *Txn) checkStep() error {
	if t.Step.Kind != Prepare {
		if t.Home == nil || t.count() > 0 {
			return txnError("the step must have a partition, and no keys")
		}
		return nil
	}
	if err := t.check(MaxObjectKeyBytes, MaxObjectValueBytes, MaxTxnKeys, MaxTxnBytes); err != nil {
		return err
	}
	return t.CheckPartition()
}
