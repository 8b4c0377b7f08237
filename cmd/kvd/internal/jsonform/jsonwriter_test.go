package jsonform

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"
	"time"

	"kvd/replication/client"
)

// FuzzJSONWriter compares JSONWriter with encoding/json, also across the boundaries of its chunks.
func FuzzJSONWriter(f *testing.F) {
	f.Add([]byte("k"), []byte(""), uint16(0))
	f.Add([]byte("<\x00\">"), []byte("é\u2028€\n𝄞"), uint16(1000))
	f.Add([]byte("\x7f"), []byte(`{"a":"<\~ &"}`), uint16(1000))
	f.Add([]byte("\xff"), []byte("\xc3a"), uint16(4001))
	f.Fuzz(func(t *testing.T, key, unit []byte, repeats uint16) {
		if len(key) == 0 || len(unit) > 64 {
			t.Skip()
		}
		value := bytes.Repeat(unit, int(repeats))
		end := time.UnixMilli(1<<40 + int64(repeats))
		var got, want bytes.Buffer
		w, reference := NewJSONWriter(&got), json.NewEncoder(&want)
		reference.SetEscapeHTML(false)
		check := func(err error, object any) {
			t.Helper()
			if err != nil || reference.Encode(object) != nil || got.String() != want.String() {
				t.Fatalf("%v: got\n%.500s\nwant\n%.500s", err, &got, &want)
			}
			got.Reset()
			want.Reset()
		}
		check(w.Key(key), KeyJSON(key))
		for _, v := range []client.Values{{All: [][]byte{value}},
			{All: [][]byte{unit, value, key}, Expires: []time.Time{end, {}, end}}} {
			check(w.Values(key, v), MakeValuesJSON(key, v))
		}
		txn := client.Txn{Reads: [][]byte{key, key}, Writes: []client.TxnWrite{{Key: key}}}
		result := client.TxnResult{Writes: []client.KeyState{{Version: 1, Revision: 1 << 60}},
			Reads: []client.KeyState{{Value: value, Version: 7, Expires: end}, {Revision: 3}}}
		unmet := &client.CheckError{Index: 2, TxnResult: client.TxnResult{Reads: result.Reads}}
		for _, failure := range []error{nil, unmet} {
			object, _ := MakeTxnResultJSON(txn, result, failure)
			check(w.TxnResult(txn, result, failure), object)
		}
	})
}

type largestWrite int

func (l *largestWrite) Write(p []byte) (int, error) {
	*l = max(*l, largestWrite(len(p)))
	return len(p), nil
}

func TestJSONOfALargeValueIsNotBuiltInMemory(t *testing.T) {
	var largest largestWrite
	value := []byte(strings.Repeat("\x00", 1<<20))
	err := NewJSONWriter(&largest).Values([]byte("k"), client.Values{All: [][]byte{value}})
	if err != nil || largest == 0 || largest > 6*jsonChunkBytes {
		t.Errorf("%v; the largest write has %d bytes", err, largest)
	}
}
