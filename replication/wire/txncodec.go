package wire

import (
	"encoding/binary"
	"fmt"
	"slices"

	"kvd/replication/fields"
)

// A KindTransact request has this encoding after the ring epoch (Op.Epoch). A field is a uvarint
// length followed by that many bytes.
//
//	flags u8 | if txnHome: key field | if txnStep: step | if txnHoldTime: uvarint
//	| n uvarint | n checks | n uvarint | n key fields | n uvarint | n writes
//	check: if u8 | key field | operand, as in a KindChange
//	write: flags u8, as in a KindWrite | key field | unless a delete: value field | expiry uvarint
//	addition: flags u8, with txnWriteAdds | key field | by zigzag varint | slot uvarint | expiry
//
// A write has an expiry only if its flags include opExpires or opTTL.
//
// Its result follows StatusOK, or StatusCheck and the index of the check as a uvarint:
//
//	node u32 | now uvarint | n uvarint | n states of reads | n uvarint | n states of writes
//	state: version uvarint | revision uvarint | expires uvarint | value field
//
// A KindInvoke request, which has the partition leader execute a payload such as a Redis script,
// has this encoding after the epoch. Its response body is opaque.
//
//	flags u8 | key field | payload field

// The bits of the flags byte of a KindTransact and of a KindInvoke request.
const (
	txnHold            = 1 << 0 // Txn.Hold
	txnHome            = 1 << 1 // Txn.Home
	txnAnyCheck        = 1 << 2 // Txn.AnyCheck
	txnRecordsVersions = 1 << 3 // Txn.RecordsVersions
	txnStep            = 1 << 4 // Txn.Step
	txnHasTurn         = 1 << 5 // Txn.HasTurn; without txnHold, Txn.IsOptimistic
	txnHoldTime        = 1 << 6 // Txn.HoldMillis
	txnTriesOnce       = 1 << 7 // Txn.TriesOnce

	txnWriteAdds = 1 << 6 // in the flags of a write

	invokeOnlyRead = 1 << 0 // Op.OnlyPlan
	invokeRemoval  = 1 << 1 // Op.IsRemoval
)

func flagIf(isSet bool, flag byte) byte {
	if isSet {
		return flag
	}
	return 0
}

func (t *Txn) appendTo(dst []byte) []byte {
	dst = append(dst, flagIf(t.Hold, txnHold)|flagIf(t.Home != nil, txnHome)|
		flagIf(t.AnyCheck, txnAnyCheck)|flagIf(t.RecordsVersions, txnRecordsVersions)|
		flagIf(t.Step != nil, txnStep)|flagIf(t.HasTurn || t.IsOptimistic, txnHasTurn)|
		flagIf(t.HoldMillis > 0, txnHoldTime)|flagIf(t.TriesOnce, txnTriesOnce))
	if t.Home != nil {
		dst = fields.AppendField(dst, t.Home)
	}
	if t.Step != nil {
		dst = t.Step.appendTo(dst)
	}
	if t.HoldMillis > 0 {
		dst = binary.AppendUvarint(dst, t.HoldMillis)
	}
	dst = binary.AppendUvarint(dst, uint64(len(t.Checks)))
	for i := range t.Checks {
		c := &t.Checks[i]
		dst = fields.AppendField(append(dst, byte(c.If)), c.Key)
		dst = appendOperand(dst, c.If, c.Have, c.At)
	}

	dst = binary.AppendUvarint(dst, uint64(len(t.Reads)))
	for _, key := range t.Reads {
		dst = fields.AppendField(dst, key)
	}

	dst = binary.AppendUvarint(dst, uint64(len(t.Writes)))
	for i := range t.Writes {
		dst = t.Writes[i].appendTo(dst)
	}
	return dst
}

func (w *TxnWrite) appendTo(dst []byte) []byte {
	flags := flagIf(w.Expires > 0, opExpires)
	end := w.Expires
	if w.TTL > 0 {
		flags = opTTL
		end = w.TTL
	}
	flags |= flagIf(w.Delete, opTombstone) | flagIf(w.Add, txnWriteAdds)
	dst = fields.AppendField(append(dst, flags), w.Key)
	if w.Add {
		dst = binary.AppendUvarint(binary.AppendVarint(dst, w.By), uint64(w.Slot))
	} else if !w.Delete {
		dst = fields.AppendField(dst, w.Value)
	}
	if end > 0 {
		dst = binary.AppendUvarint(dst, end)
	}
	return dst
}

// flag reads a flags byte in which only the given bit may be set.
func (d *Decoder) flag(bit byte) bool {
	flags := d.Byte()
	if flags&^bit != 0 {
		d.Fail(unknownFlags)
	}
	return flags != 0
}

// txnList reads the length of a list in a transaction or its result, and allocates the list.
func txnList[T any](d *Decoder) []T {
	n := d.Uvarint()
	switch {
	case n > MaxSpanningTxnKeys:
		d.Fail(fmt.Sprintf("too many keys: the limit is %d checks, reads and writes each",
			MaxSpanningTxnKeys))
		return nil
	// So many keys cannot all be short, which bounds the memory by the size of the message.
	case n > uint64(len(d.Rest)), n > MaxStandaloneTxnKeys && n > uint64(len(d.Rest)/4):
		d.Fail("truncated")
		return nil
	case n == 0:
		return nil
	}
	return make([]T, n)
}

func (d *Decoder) txn() *Txn {
	flags := d.Byte()
	t := &Txn{Hold: flags&txnHold != 0, AnyCheck: flags&txnAnyCheck != 0,
		RecordsVersions: flags&txnRecordsVersions != 0, TriesOnce: flags&txnTriesOnce != 0}
	if flags&txnHasTurn != 0 {
		t.HasTurn, t.IsOptimistic = t.Hold, !t.Hold
	}
	if flags&txnHome != 0 {
		if t.Home = d.Field(); len(t.Home) == 0 || len(t.Home) > MaxObjectKeyBytes {
			d.Fail("invalid home")
		}
	}
	if flags&txnStep != 0 {
		t.Step = d.step()
	}
	if flags&txnHoldTime != 0 {
		if t.HoldMillis = d.Uvarint(); t.HoldMillis == 0 || t.HoldMillis > MaxHoldMillis {
			d.Fail("invalid length of a hold")
		}
	}
	t.Checks = txnList[Check](d)
	for i := range t.Checks {
		t.Checks[i] = d.txnCheck()
	}
	t.Reads = txnList[[]byte](d)
	for i := range t.Reads {
		t.Reads[i] = d.Field()
	}
	t.Writes = txnList[TxnWrite](d)
	for i := range t.Writes {
		t.Writes[i] = d.txnWrite()
	}
	return t
}

func (d *Decoder) txnCheck() Check {
	c := Check{If: If(d.Byte()), Key: d.Field()}
	c.Have, c.At = d.operand(c.If)
	return c
}

func (d *Decoder) txnWrite() TxnWrite {
	// The flags and the expiry are encoded as in an Op, so a temporary Op receives them.
	var o Op
	flags := d.opFlags(&o, opTombstone|opExpires|opTTL|txnWriteAdds)
	w := TxnWrite{Key: d.Field(), Delete: o.Tombstone, Add: flags&txnWriteAdds != 0}
	if w.Add {
		w.By = d.varint()
		slot := d.Uvarint()
		if w.Slot = uint32(slot); slot > MaxMessageBytes {
			d.Fail("invalid slot")
		}
	} else if !w.Delete {
		w.Value = d.Field()
	}
	d.expiry(&o, flags)
	w.TTL = o.TTL
	w.Expires = o.Expires
	return w
}

// AppendTxnResult appends the response to a successful transaction. [AppendOpWriteError] encodes a
// [CheckError].
func AppendTxnResult(dst []byte, r *TxnResult) []byte {
	return r.appendTo(append(dst, byte(StatusOK)))
}

func (r *TxnResult) appendTo(dst []byte) []byte {
	size := 32 + maxEntryOverhead*(len(r.Reads)+len(r.Writes))
	for i := range r.Reads {
		size += len(r.Reads[i].Value)
	}
	dst = binary.LittleEndian.AppendUint32(slices.Grow(dst, size), r.Node)
	dst = binary.AppendUvarint(dst, uint64(max(r.Now, 0)))
	return appendKeyStates(appendKeyStates(dst, r.Reads), r.Writes)
}

func appendKeyStates(dst []byte, states []KeyState) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(states)))
	for i := range states {
		s := &states[i]
		dst = binary.AppendUvarint(binary.AppendUvarint(dst, s.Version), s.Revision)
		dst = fields.AppendField(binary.AppendUvarint(dst, s.Expires), s.Value)
	}
	return dst
}

// DecodeTxnResult decodes the response body of a successful transaction. The values alias body.
func DecodeTxnResult(body []byte) (TxnResult, error) {
	d := Decode(body)
	r := d.txnResult()
	if d.Reason == "" && len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return TxnResult{}, d.errorOf(KindTransact)
	}
	return r, nil
}

func (d *Decoder) txnResult() TxnResult {
	return TxnResult{Node: d.Fixed32(), Now: d.time(), Reads: d.keyStates(), Writes: d.keyStates()}
}

// time reads a time in Unix milliseconds.
func (d *Decoder) time() int64 {
	now := d.Uvarint()
	if now > MaxExpires {
		d.Fail("time out of range")
	}
	return int64(now)
}

func (d *Decoder) keyStates() []KeyState {
	states := txnList[KeyState](d)
	for i := range states {
		s := &states[i]
		s.Version = d.Uvarint()
		s.Revision = d.Uvarint()
		s.Expires = d.Uvarint()
		s.Value = d.Field()
		if s.Version == 0 && len(s.Value) == 0 {
			s.Value = nil
		}
	}
	return states
}

func (d *Decoder) invoke(o *Op) {
	switch d.Byte() {
	case 0:
		// No flag is set: the payload may write.
	case invokeOnlyRead:
		o.OnlyPlan = true
	case invokeRemoval:
		o.IsRemoval = true
	default:
		d.Fail(unknownFlags)
	}
	o.Key, o.Value = d.Field(), d.Field()
}
