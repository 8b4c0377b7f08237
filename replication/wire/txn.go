package wire

import (
	"bytes"
	"fmt"
	"iter"
	"slices"

	"kvd/lsm/kv"
)

// Txn is the transaction of a KindTransact request. If all checks are met, its writes are applied
// atomically. Its keys must be in linearizable buckets. A transaction without writes is a read, so
// it may be repeated after any failure.
type Txn struct {
	Checks []Check
	Reads  [][]byte
	Writes []TxnWrite // each key at most once
	// Hold makes a read wait for its turn on the keys, and defers other writes to them until the
	// transaction that follows. It only reduces conflicts, and guarantees nothing; see
	// package hold.
	Hold bool
	// HasTurn means that the client holds other keys already. A read with Hold then does not wait,
	// and takes only the keys that are free. It needs ring.HasNewFeatures.
	HasTurn bool
	// IsOptimistic means that the client holds no keys. While a read holds a key that it writes,
	// the check of a held key fails. It excludes Hold and Reads, and needs ring.HasNewFeatures.
	IsOptimistic bool
	// HoldMillis, if it is more than usual, is how long the holds last in a cluster. It needs
	// ring.HasNewFeatures.
	HoldMillis uint64

	// The other fields concern transactions across the partitions of a cluster.

	// Home, unless it is nil, is any key of the partition that gets the request, and coordinates
	// the others. Otherwise that is the partition of the first key.
	Home []byte
	// AnyCheck lets a CheckError name any check that was not met, and omit the reads.
	AnyCheck bool
	// TriesOnce makes the coordinator respond with ErrLocked in place of another try.
	TriesOnce bool
	// RecordsVersions means that the value of the last write, which is in the home, ends with a
	// slot for each other write. The coordinator stores there, as a u64, the revisions that the
	// other partitions have assigned.
	RecordsVersions bool
	Step            *Step
}

// Check is a condition on one key. If, Have and At are as in a [Change].
type Check struct {
	Key  []byte
	If   If
	Have []byte
	At   uint64
}

// TxnWrite is a put, a delete or an addition. A delete changes the key's revision even if the key
// is absent.
type TxnWrite struct {
	Key, Value  []byte
	Delete      bool
	Add         bool // like DoAdd; see Op.UsesNumbers
	HidesExpiry bool // see Op.HidesExpiry
	// Slot, unless it is 0, is where the value of the last write records the result of an addition;
	// see RecordSum.
	Slot    uint32
	By      int64
	TTL     uint64 // in milliseconds; if 0, Expires applies
	Expires uint64 // in Unix milliseconds; 0 means never
}

// size returns the size of the value, or its limit for an addition.
func (w *TxnWrite) size() int {
	if w.Add {
		return maxSumBytes
	}
	return len(w.Value)
}

// Ends reports whether the write has a TTL or an expiry time.
func (w *TxnWrite) Ends() bool { return w.TTL > 0 || w.Expires > 0 }

// EndsAt is like [Op.EndsAt].
func (w *TxnWrite) EndsAt(now int64) (uint64, error) {
	return (&Op{TTL: w.TTL, Expires: w.Expires}).EndsAt(now)
}

// KeyState is the state of one key in a [TxnResult].
type KeyState struct {
	Value    []byte
	Version  uint64 // 0 if the key has no value
	Revision uint64 // like Version, but also tells the states of an absent key apart; see Detail
	Expires  uint64 // in Unix milliseconds; 0 means never
}

// TxnResult is the response to a transaction.
type TxnResult struct {
	Node   uint32     // the number of the partition leader
	Now    int64      // the time by which expiry was judged, in Unix milliseconds
	Reads  []KeyState // one for each of Txn.Reads: the state before the writes
	Writes []KeyState // one for each of Txn.Writes: the state afterwards; only a sum has a value
}

// CheckError reports the first check of a transaction that was not met. Nothing was written. Reads
// is filled in and Writes is empty. It matches ErrCondition.
type CheckError struct {
	Index int // in Txn.Checks
	TxnResult
}

func (e *CheckError) Error() string {
	return fmt.Sprintf("condition not met: the check at index %d of the transaction failed",
		e.Index)
}

func (e *CheckError) Unwrap() error { return ErrCondition }

const (
	// MaxTxnKeys limits the checks, the reads and the writes of a transaction in one partition,
	// each separately. MaxStandaloneTxnKeys takes its place on a standalone node.
	MaxTxnKeys           = 1 << 14
	MaxStandaloneTxnKeys = 1 << 16
	// MaxTxnBytes limits [Txn.Size] in one partition, whose commit record must hold the writes.
	MaxTxnBytes = 3 << 20
	// MaxHoldMillis limits Txn.HoldMillis.
	MaxHoldMillis = 5000
	// MaxInvokeBytes limits the payload of a KindInvoke request.
	MaxInvokeBytes = MaxTxnBytes + 1<<20

	// maxEntryOverhead bounds the encoding of a check, a write or a KeyState, apart from the bytes
	// of its key and value.
	maxEntryOverhead = 36
)

// These errors refuse a transaction. Nothing was written. They also match ErrBadRequest.
var (
	// ErrCrossTag means that the keys do not have the same hash tag, which a cluster requires until
	// its feature level has risen.
	ErrCrossTag error = txnError("until all nodes have been upgraded, all keys of a transaction " +
		"must have the same {hash tag}")
	// ErrTxnTooLarge means that the transaction or its result exceeds a limit.
	ErrTxnTooLarge error = txnError("the transaction is too large")
	// ErrTxnUnsupported means that the cluster is below the feature level of transactions, and
	// that the level cannot rise now.
	ErrTxnUnsupported error = txnError("transactions are not available until all nodes have " +
		"been upgraded")
)

type txnError string

func (e txnError) Error() string { return string(e) }

func (e txnError) Unwrap() error { return ErrBadRequest }

// NewTransact returns the request that executes t.
func NewTransact(t *Txn) *Op { return &Op{Kind: KindTransact, Key: t.firstKey(), Txn: t} }

// WaitsForHold reports whether t is a read that takes a hold. t may be nil.
func (t *Txn) WaitsForHold() bool {
	return t != nil && t.Hold && !t.HasTurn && len(t.Reads) > 0 && len(t.Writes) == 0 &&
		t.Step == nil
}

// firstKey returns the key by which the request is routed.
func (t *Txn) firstKey() []byte {
	if t.Home != nil {
		return t.Home
	}
	for key := range t.Keys() {
		return key
	}
	return nil
}

// Keys returns the keys of the checks, the reads and the writes, in this order, with repetitions.
func (t *Txn) Keys() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for i := range t.Checks {
			if !yield(t.Checks[i].Key) {
				return
			}
		}

		for _, key := range t.Reads {
			if !yield(key) {
				return
			}
		}

		for i := range t.Writes {
			if !yield(t.Writes[i].Key) {
				return
			}
		}
	}
}

// Size returns the total size of the keys and values in the checks, the reads and the writes.
func (t *Txn) Size() (size int64) {
	for key := range t.Keys() {
		size += int64(len(key))
	}
	for i := range t.Checks {
		size += int64(len(t.Checks[i].Have))
	}
	for i := range t.Writes {
		size += int64(t.Writes[i].size())
	}
	return size
}

// Ends reports whether a write has a TTL or an expiry time.
func (t *Txn) Ends() bool {
	return slices.ContainsFunc(t.Writes, func(w TxnWrite) bool { return w.Ends() })
}

// CheckReadSize returns ErrTxnTooLarge if values of the given total size do not fit in a response.
// A node must call it before it writes anything.
func (t *Txn) CheckReadSize(size int64) error {
	space := t.messageSpace()
	if t.Adds() {
		space -= int64(maxSumBytes * len(t.Writes))
	}
	if size > space {
		return fmt.Errorf("%w: the values that it reads exceed %d bytes; read fewer keys",
			ErrTxnTooLarge, space)
	}
	return nil
}

// messageSpace returns how many bytes of keys and values fit in the request or in its response. It
// leaves 64 bytes for the fields that occur once; txncodec.go has the encoding.
func (t *Txn) messageSpace() int64 {
	return MaxMessageBytes - 64 - maxEntryOverhead*int64(t.count()) - int64(len(t.Home))
}

func (t *Txn) count() int { return len(t.Checks) + len(t.Reads) + len(t.Writes) }

// check enforces the rules that apply both in a cluster and on a standalone node.
func (t *Txn) check(maxKey, maxValue, maxKeys int, maxSize int64) error {
	if t == nil || t.count() == 0 {
		return txnError("the transaction is empty; add a check, a read or a write")
	}
	if t.IsOptimistic && (t.Hold || len(t.Reads) > 0) {
		return txnError("an optimistic transaction cannot read or hold keys")
	}
	if max(len(t.Checks), len(t.Reads), len(t.Writes)) > maxKeys {
		return fmt.Errorf("%w: it has %d checks, %d reads and %d writes, and the limit for each "+
			"is %d", ErrTxnTooLarge, len(t.Checks), len(t.Reads), len(t.Writes), maxKeys)
	}

	for key := range t.Keys() {
		if len(key) == 0 || len(key) > maxKey {
			return &kv.KeySizeError{Bytes: len(key), Max: maxKey}
		}
	}

	for i := range t.Checks {
		if n := len(t.Checks[i].Have); n > maxValue {
			return &kv.ValueSizeError{Bytes: n, Max: maxValue}
		}
	}

	if err := t.checkWrites(maxValue); err != nil {
		return err
	}

	return t.checkSize(maxSize)
}

func (t *Txn) checkSize(maxSize int64) error {
	if size := t.Size(); size > maxSize {
		return fmt.Errorf("%w: it has %d bytes of keys and values, and the limit is %d",
			ErrTxnTooLarge, size, maxSize)
	}
	return nil
}

var errNoSlots = txnError("the last write cannot record the results of the others")

func (t *Txn) checkWrites(maxValue int) error {
	keys := make([][]byte, 0, 8)
	for i := range t.Writes {
		w := &t.Writes[i]
		switch {
		case len(w.Value) > maxValue:
			return &kv.ValueSizeError{Bytes: len(w.Value), Max: maxValue}
		case w.Delete && len(w.Value) > 0:
			return txnError("the delete of " + quote(w.Key) + " cannot have a value")
		case w.Add && (w.Delete || len(w.Value) > 0):
			return txnError("the addition to " + quote(w.Key) + " cannot delete, or have a value")
		case !w.Add && w.By != 0:
			return txnError("the write of " + quote(w.Key) + " has an amount, but does not add")
		case w.Slot > 0 && int64(w.Slot)+SumSlotBytes > int64(len(t.Writes[len(t.Writes)-1].Value)):
			return errNoSlots
		case w.Delete && w.Ends():
			return &ExpiryError{"a delete cannot have a TTL or an expiry time"}
		case max(w.TTL, w.Expires) > MaxExpires:
			return &ExpiryError{"the expiry time must not be later than the year 9999"}
		}
		keys = append(keys, w.Key)
	}

	slices.SortFunc(keys, bytes.Compare)
	for i := 1; i < len(keys); i++ {
		if bytes.Equal(keys[i-1], keys[i]) {
			return txnError("the transaction writes " + quote(keys[i]) + " twice; keep one write")
		}
	}
	return nil
}
