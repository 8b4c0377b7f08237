package wire

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"reflect"
	"testing"

	"kvd/lsm/kv"
)

var (
	txnA, txnB = []byte("a"), []byte("b")

	sampleTxn = &Txn{Hold: true,
		Checks: []Check{{Key: txnA, If: IfValue, Have: txnB}, {Key: txnB, If: IfRevision, At: 5}},
		Reads:  [][]byte{txnB},
		Writes: []TxnWrite{{Key: txnA, Value: txnB, TTL: 9}, {Key: txnB, Delete: true}}}
	sampleResult = TxnResult{Node: 1, Now: 2,
		Reads:  []KeyState{{Value: txnA, Version: 3, Revision: 3, Expires: 4}, {Revision: 5}},
		Writes: []KeyState{{Revision: 6}}}
)

func TestTxnEncoding(t *testing.T) {
	for want, op := range map[string]*Op{
		"19 00 01 02 03 01 61 01 62 05 01 62 05 01 01 62 02 10 01 61 01 62 09 02 01 62": NewTransact(sampleTxn),
		"19 00 00 01 06 01 61 02 00 01 50 01 61 01 00 09": NewTransact(&Txn{
			Checks: []Check{{Key: txnA, If: IfAtLeast, At: 1}},
			Writes: []TxnWrite{{Key: txnA, Add: true, By: -1, TTL: 9}}}),
		"19 00 20 00 00 01 02 01 61": NewTransact(&Txn{IsOptimistic: true,
			Writes: []TxnWrite{{Key: txnA, Delete: true}}}),
		"1a 00 01 01 61 01 62": {Kind: KindInvoke, Key: txnA, Value: txnB, OnlyPlan: true},
	} {
		got, err := DecodeOp(op.Encode())
		if text := fmt.Sprintf("% x", op.Encode()); text != want || err != nil || !reflect.DeepEqual(&got, op) {
			t.Errorf("%s decodes to %+v, %v", text, got, err)
		}
	}
	resp := AppendTxnResult(nil, &sampleResult)
	got, err := DecodeTxnResult(resp[1:])
	if text := fmt.Sprintf("% x", resp); err != nil || !reflect.DeepEqual(got, sampleResult) ||
		text != "00 01 00 00 00 02 02 03 03 04 01 61 00 05 00 00 01 00 06 00 00" {
		t.Errorf("%s decodes to %+v, %v", text, got, err)
	}
}

func TestTxnErrorsKeepTheirMeaningInAResponse(t *testing.T) {
	unmet := &CheckError{Index: 7, TxnResult: sampleResult}
	if _, got := DecodeResponse(AppendOpWriteError(nil, unmet)); !reflect.DeepEqual(got, unmet) {
		t.Errorf("got %+v", got)
	}
	for _, want := range []error{ErrCrossTag, ErrTxnTooLarge, ErrTxnUnsupported} {
		_, got := DecodeResponse(AppendOpWriteError(nil, fmt.Errorf("%w: reason", want)))
		if !errors.Is(got, want) || !errors.Is(got, ErrBadRequest) {
			t.Errorf("got %v, want %v", got, want)
		}
	}
}

func TestTxnLimits(t *testing.T) {
	reads := func(n int) *Txn { return &Txn{Reads: bytes.Split(bytes.Repeat(txnA, n), nil)} }
	large := make([]byte, MaxObjectValueBytes)
	for name, c := range map[string]struct {
		txn                 *Txn
		cluster, standalone error
	}{
		"empty":          {&Txn{}, ErrBadRequest, ErrBadRequest},
		"two partitions": {&Txn{Reads: [][]byte{txnA}, Writes: []TxnWrite{{Key: txnB}}}, nil, nil},
		"only reads":     {&Txn{Reads: [][]byte{txnA, txnB}}, nil, nil},
		"most keys":      {reads(MaxTxnKeys), nil, nil},
		"many keys":      {reads(MaxTxnKeys + 1), ErrTxnTooLarge, nil},
		"too many keys":  {reads(MaxStandaloneTxnKeys + 1), ErrTxnTooLarge, ErrTxnTooLarge},
		"many bytes": {&Txn{Checks: []Check{{Key: txnA, If: IfValue, Have: large}},
			Writes: []TxnWrite{{Key: txnA, Value: large}}}, ErrTxnTooLarge, nil},
		"slot beyond the value": {&Txn{Writes: []TxnWrite{{Key: []byte("{a}n"), Add: true, Slot: 1},
			{Key: txnA, Value: make([]byte, SumSlotBytes)}}}, errNoSlots, errNoSlots},
		"slot without a home": {&Txn{Writes: []TxnWrite{{Key: txnB, Add: true, Slot: 1},
			{Key: txnA, Value: make([]byte, 1+SumSlotBytes)}}}, errNoSlots, nil},
		"written twice":   {&Txn{Writes: []TxnWrite{{Key: txnA}, {Key: txnA}}}, ErrBadRequest, ErrBadRequest},
		"expiring delete": {&Txn{Writes: []TxnWrite{{Key: txnA, Delete: true, TTL: 1}}}, ErrBadRequest, ErrBadRequest},
	} {
		op := NewTransact(c.txn)
		if !errors.Is(op.Check(), c.cluster) || !errors.Is(op.CheckStandalone(), c.standalone) {
			t.Errorf("%s: %v; standalone: %v", name, op.Check(), op.CheckStandalone())
		}
	}
}

func TestLargestTxnResultFitsInAMessage(t *testing.T) {
	txn := &Txn{Reads: make([][]byte, 1000), Writes: make([]TxnWrite, 1000)}
	r := TxnResult{Now: MaxExpires}
	for range 1000 {
		r.Writes = append(r.Writes, KeyState{nil, math.MaxUint64, math.MaxUint64, MaxExpires})
	}
	r.Reads = append(r.Reads, r.Writes...)
	r.Reads[0].Value = make([]byte, txn.messageSpace())
	if n := len(AppendTxnResult(nil, &r)); n > MaxMessageBytes || n < kv.MaxValueBytes {
		t.Errorf("the response has %d bytes", n)
	}
	if txn.CheckReadSize(txn.messageSpace()) != nil || txn.CheckReadSize(txn.messageSpace()+1) == nil {
		t.Error("CheckReadSize has another limit")
	}
}

func TestLimitsOfTransactionAcrossPartitions(t *testing.T) {
	writes := func(format string, n, size int) (all []TxnWrite) {
		value := make([]byte, size)
		for i := range n {
			all = append(all, TxnWrite{Key: fmt.Appendf(nil, format, i), Value: value})
		}
		return all
	}
	other := TxnWrite{Key: txnB}
	for name, c := range map[string]struct {
		txn  Txn
		want error
	}{
		"many keys":               {Txn{Writes: writes("%d", 2*MaxTxnKeys, 0)}, nil},
		"many keys with one tag":  {Txn{Writes: append(writes("{a}%d", MaxTxnKeys+1, 0), other)}, ErrTxnTooLarge},
		"many bytes":              {Txn{Writes: writes("%d", 15, 1<<20)}, nil},
		"too many bytes":          {Txn{Writes: writes("%d", 16, 1<<20)}, ErrTxnTooLarge},
		"many bytes with one tag": {Txn{Writes: append(writes("{a}%d", 3, 1<<20), other)}, ErrTxnTooLarge},
		"slots":                   {Txn{Home: []byte("1"), RecordsVersions: true, Writes: writes("%d", 2, 8)}, nil},
		"too few slots": {Txn{Home: []byte("1"), RecordsVersions: true, Writes: writes("%d", 2, 7)},
			ErrBadRequest},
		"slots outside the home": {Txn{RecordsVersions: true, Writes: writes("%d", 2, 8)}, ErrBadRequest},
		"prepare of two":         {Txn{Step: &Step{Kind: Prepare}, Reads: [][]byte{txnA, txnB}}, ErrCrossTag},
		"commit":                 {Txn{Step: &Step{Kind: Commit}, Home: txnA}, nil},
		"commit with a key":      {Txn{Step: &Step{Kind: Commit}, Home: txnA, Reads: [][]byte{txnA}}, ErrBadRequest},
	} {
		if err := NewTransact(&c.txn).Check(); !errors.Is(err, c.want) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// FuzzDecodeTxn checks that each decoder of this file accepts only the canonical encoding.
func FuzzDecodeTxn(f *testing.F) {
	f.Add(NewTransact(sampleTxn).Encode())
	f.Add(NewTransact(&Txn{}).Encode())
	f.Add(NewTransact(&Txn{Home: txnA, AnyCheck: true, RecordsVersions: true, Step: &Step{Kind: Settle}}).Encode())
	f.Add(NewTransact(&Txn{Reads: [][]byte{txnA},
		Step: &Step{Kind: Prepare, ID: 1, Home: 2, Age: 3, Now: 4, MayWait: true}}).Encode())
	f.Add((&Op{Kind: KindInvoke, Key: txnA, Value: txnB}).Encode())
	f.Add(AppendTxnResult(nil, &sampleResult)[1:])
	f.Add(AppendOpWriteError(nil, &CheckError{TxnResult: sampleResult}))
	f.Fuzz(func(t *testing.T, msg []byte) {
		again := msg
		if op, err := DecodeOp(msg); err == nil && op.Kind >= KindTransact {
			_, _, again = op.Check(), op.CheckStandalone(), op.Encode()
		} else if r, err := DecodeTxnResult(msg); err == nil {
			again = AppendTxnResult(nil, &r)[1:]
		} else if _, err := DecodeResponse(msg); errors.Is(err, ErrCondition) && Status(msg[0]) == StatusCheck &&
			err.(*CheckError).Index < math.MaxInt32 {
			again = AppendOpWriteError(nil, err)
		}
		if !bytes.Equal(again, msg) {
			t.Fatalf("%x is encoded as %x", msg, again)
		}
	})
}
