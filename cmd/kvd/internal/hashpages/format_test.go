package hashpages

import (
	"bytes"
	"reflect"
	"testing"

	"kvd/replication/localtxn"
)

func FuzzDecodeSingle(f *testing.F) {
	f.Add(encodeSingle(HashKind, numbered(0, 3, 200))[headerBytes:])
	f.Fuzz(func(t *testing.T, b []byte) {
		if fields, err := decodeSingle(b); err == nil {
			again, ok := FieldsOf(encodeSingle(HashKind, fields))
			if !ok || !reflect.DeepEqual(again, fields) || SingleLen(encodeSingle(HashKind, fields)) != len(fields) {
				t.Errorf("%q becomes %q", fields, again)
			}
		}
	})
}

// No root makes a command panic, whatever pages it meets.
func FuzzDecodeRoot(f *testing.F) {
	txn := newMemoryTxn()
	built := buildTable(HashKind, testKey, ID{}, ID{}, numbered(0, 60, 60))
	txn.Put(built.ownerKey, owner{key: testKey}.encode(), 0)
	built.flush(func(key, value []byte) { txn.Put(key, value, 0) })
	f.Add(built.root.encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		r, err := decodeRoot(b)
		if err != nil {
			return
		}
		if !bytes.Equal(r.encode(), b) {
			t.Errorf("%x becomes %x", b, r.encode())
		}
		open := func() *Hash { return &Hash{txn: newMemoryTxn(), key: testKey, table: openTable(txn, testKey, r)} }
		_, _ = open().All(true)
		_, _, _ = open().Scan(0, 10, true)
		_, _ = open().Random(2, true, true)
		_, _ = open().Set(numbered(59, 61, 1)...)
		_, _ = open().Delete(namesOf(numbered(0, 60, 0)))
	})
}

func FuzzDecodePage(f *testing.F) {
	built := buildTable(HashKind, testKey, ID{}, ID{}, append(numbered(0, 2, 200), numbered(2, 3, 2000)...))
	f.Add(built.encodePage(0, built.cache[0].entries)[checksumBytes:])
	f.Fuzz(func(t *testing.T, b []byte) {
		_, _ = built.checkPage(0, b)
		entries, err := decodeEntries(nil, b)
		if err != nil {
			return
		}
		again, err := decodeEntries(nil, must(built.checkPage(0, built.encodePage(0, entries))))
		if err != nil || !reflect.DeepEqual(again, entries) {
			t.Errorf("%v becomes %v, %v", entries, again, err)
		}
		txn := newMemoryTxn()
		txn.data[string(built.ownerKey)] = localtxn.Held{Value: owner{key: testKey}.encode()}
		txn.Put(partKey(built.ownerKey, pageLetter, 0), built.encodePage(0, entries), 0)
		_, _, _ = (&Hash{table: openTable(txn, testKey, built.root)}).Scan(0, 10, true)
	})
}

func FuzzDecodeOwner(f *testing.F) {
	f.Add(ownerKey(testKey, ID{1}), owner{testKey, 7, HashKind}.encode())
	f.Fuzz(func(t *testing.T, key, value []byte) {
		if o, err := decodeOwner(value); err == nil && !bytes.Equal(o.encode(), value) {
			t.Errorf("%x becomes %x", value, o.encode())
		}
		if id, suffix, ok := ParsePart(key); ok {
			again, sameSuffix, _ := ParsePart(append(ownerKey(testKey, id), suffix...))
			if again != id || !bytes.Equal(sameSuffix, suffix) {
				t.Errorf("%q has ID %x and suffix %q", key, id, suffix)
			}
		}
	})
}
