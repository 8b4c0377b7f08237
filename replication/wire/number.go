package wire

import (
	"encoding/binary"
	"slices"
	"strconv"

	"kvd/replication/ring"
)

// This file has the rules for values that are numbers: additions, and conditions on their size.

// numberOf parses the value of a key. A key without a value counts as 0. If canonical is set, the
// text must be exactly what strconv.FormatInt produces.
func numberOf(value []byte, exists, canonical bool) (int64, error) {
	if !exists {
		return 0, nil
	}
	n, err := strconv.ParseInt(string(value), 10, 64)
	if err != nil || (canonical && strconv.FormatInt(n, 10) != string(value)) {
		return 0, ErrNoNumber
	}
	return n, nil
}

// Sum returns what the addition m makes of the value of a key, or ErrNoNumber or ErrOverflow.
func (m *Change) Sum(value []byte, exists bool) ([]byte, error) {
	have, err := numberOf(value, exists, m.Canonical)
	if err != nil {
		return nil, err
	}
	sum := have + m.By
	if (sum > have) != (m.By > 0) {
		return nil, ErrOverflow
	}
	return strconv.AppendInt(nil, sum, 10), nil
}

// maxSumBytes is the length of the longest sum.
const maxSumBytes = len("-9223372036854775808")

// IsBound reports whether the condition compares a number.
func (c If) IsBound() bool { return c == IfAtLeast || c == IfAtMost }

// IsWithinBound evaluates a condition that is a bound. A value that is not a number meets none.
func (m *Change) IsWithinBound(value []byte, exists bool) bool {
	n, err := numberOf(value, exists, false)
	if m.If == IfAtLeast {
		return err == nil && n >= int64(m.At)
	}
	return err == nil && n <= int64(m.At)
}

// Adds reports whether a write of the transaction is an addition.
func (t *Txn) Adds() bool {
	for i := range t.Writes {
		if t.Writes[i].Add {
			return true
		}
	}
	return false
}

// UsesNumbers reports whether o has a bound, or is a transaction that adds. Both need
// ring.HasNewFeatures.
func (o *Op) UsesNumbers() bool {
	if o.Txn == nil {
		return o.Make.If.IsBound()
	}
	isBound := func(c Check) bool { return c.If.IsBound() }
	return o.Txn.Adds() || slices.ContainsFunc(o.Txn.Checks, isBound)
}

// ErrNumbersUnsupported refuses a request with [Op.UsesNumbers]. It matches ErrTxnUnsupported.
var ErrNumbersUnsupported error = &RemoteError{Sentinel: ErrTxnUnsupported,
	Text: "bounds, and additions in a transaction, need feature level 11; upgrade all nodes"}

// CheckLevel rejects a request that a feature level lacks.
func (o *Op) CheckLevel(level uint64) error {
	switch {
	case ring.HasNewFeatures(level):
		return nil
	case o.OnlyExpiry || o.Make.Do == DoExpire:
		// Version 1.2 rejects it like this, so a client needs only one test before it writes the
		// value back instead.
		return &MessageError{Kind: o.Kind, Reason: unknownFlags}
	case o.UsesNumbers():
		return ErrNumbersUnsupported
	}
	return nil
}

// SumSlotBytes is the size of the slot for the result of an addition; see TxnWrite.Slot.
const SumSlotBytes = 16

// RecordSum merges the result of an addition into its slot, with an exclusive or. The client has
// filled the slot with a secret mask, so those who may read the slot do not learn the sum.
//
//	sum u64 | expires u64
func RecordSum(slot []byte, result *KeyState) {
	sum, _ := numberOf(result.Value, true, false) // an addition leaves a number
	for i, n := range [...]uint64{uint64(sum), result.Expires} {
		word := slot[8*i:]
		binary.LittleEndian.PutUint64(word, binary.LittleEndian.Uint64(word)^n)
	}
}

// RecordedSum returns what RecordSum has merged into a slot that was filled with mask.
func RecordedSum(slot, mask []byte) (value []byte, expires uint64) {
	word := func(at int) uint64 {
		return binary.LittleEndian.Uint64(slot[at:]) ^ binary.LittleEndian.Uint64(mask[at:])
	}
	return strconv.AppendInt(nil, int64(word(0)), 10), word(8)
}
