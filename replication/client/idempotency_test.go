package client

import (
	"reflect"
	"testing"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

func sampleRecord(t testing.TB, key []byte) (*idempotentRequest, record) {
	r := &idempotentRequest{kind: 't', failureReads: [][]byte{key}, txn: Txn{IdempotencyKey: "once",
		Checks: []Check{{key, IfAbsent}}, Writes: []TxnWrite{{Key: key, Value: []byte("v"), TTL: time.Hour}}}}
	txn, err := r.txn.toWire()
	if err != nil {
		t.Fatal(err)
	}
	return r, newRecord(r, wire.NewTransact(txn))
}

// A client of another version must find and decrypt the same record.
func TestIdempotencyRecordFormat(t *testing.T) {
	const key = "atomic/k\x00kvd\x00{377}ifaaa9e2123c4a3bbcacd1da9ec137703"
	const value = " \x99\xd6q\xb7\xe0j\xccZ\xaa>\x82\xc8\x18ETt\xa5\xc01" +
		"\xcd\r\x93\x04\x1c\xa3~ \xf3\xe9\r\x03\x8e\xe0-M\n"
	request, r := sampleRecord(t, []byte("atomic/k"))
	want := []KeyState{{Value: []byte("old"), Version: 7, Revision: 7}}
	o, err := r.open(KeyState{Value: []byte(value)}, request)
	if string(r.key) != key || err != nil || o.failedCheck != 0 || !reflect.DeepEqual(o.Reads, want) {
		sealed, _ := r.seal(outcome{TxnResult: TxnResult{Reads: want}}, false)
		t.Errorf("%+v, %v; the record is now %+q, %+q", o, err, r.key, sealed)
	}
}

// The input is used as a key, and as the plain text of its record.
func FuzzIdempotencyRecord(f *testing.F) {
	for _, seed := range []string{"a/k", "{",
		"a/{}b", "a{/b", "a/{t}\x00kvd\x00{", "\x01\x07\x07\x00\x02\x01v", "\x00"} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, input []byte) {
		request, r := sampleRecord(t, input)
		if !ring.IsIdempotencyRecord(r.key) || ring.PartitionOf(r.key) != ring.PartitionOf(input) {
			t.Errorf("the record of %q is %q", input, r.key)
		}
		o, err := r.open(KeyState{Value: r.cipher.Seal(nil, nil, input, nil)}, request)
		if err == nil && (o.failedCheck > 0 || len(o.Reads) != o.failedCheck+1) {
			t.Errorf("%+v does not fit the request", o)
		}
	})
}

// A user who may read the record need not be allowed to read the counter.
func TestRecordHidesItsSums(t *testing.T) {
	r := &idempotentRequest{kind: 't', txn: Txn{IdempotencyKey: "once",
		Writes: []TxnWrite{{Key: []byte("atomic/k"), Add: true, By: 1}}}}
	txn, _ := r.txn.toWire()
	rec := newRecord(r, wire.NewTransact(txn))
	slots := map[string]bool{}
	for range 2 {
		sealed, _ := rec.seal(outcome{failedCheck: -1}, true)
		slot := rec.sumMasks(sealed)
		wire.RecordSum(slot, &wire.KeyState{Value: []byte("-7")})
		slots[string(slot)] = true
		o, err := rec.open(KeyState{Value: append(sealed, slot...), Version: 9}, r)
		if err != nil || string(o.Writes[0].Value) != "-7" {
			t.Errorf("%+v, %v", o, err)
		}
	}
	if len(slots) != 2 {
		t.Error("equal sums have equal slots")
	}
}
