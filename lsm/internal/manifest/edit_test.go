package manifest

import (
	"bytes"
	"encoding/hex"
	"errors"
	"reflect"
	"strings"
	"testing"

	"kvd/compaction"
	"kvd/sstable"
)

func sampleEdit() *Edit {
	return &Edit{
		DatabaseID: 300, LogSegment: 5, LogStart: 77, LastSeq: 1000, NextFile: 9,
		Added: []LevelTable{{Level: 2, Meta: &sstable.Meta{
			Num: 8, UID: 255, Bytes: 4096,
			Smallest: sstable.MakeKey([]byte("a"), 1, sstable.KindPut),
			Largest:  sstable.MakeKey([]byte("b"), 0, sstable.KindDelete),
			MinSeq:   1, MaxSeq: 3, Entries: 4, Tombstones: 1, RawBytes: 50,
		}}},
		Removed: []RemovedTable{{Level: 0, Num: 3}},
	}
}

func sampleEditWithZstdAndExpiry() *Edit {
	e := &Edit{Added: sampleEdit().Added}
	e.Added[0].Meta.Zstd = true
	e.Added[0].Meta.Expiry = sstable.Expiry{First: 1, Last: 300, Tenth: 2, Quarter: 3}
	return e
}

func sampleEditWithValueFiles() *Edit {
	keys, values := sampleEdit().Added[0], sampleEdit().Added[0]
	keys.Meta.ReferencedBytes = 300
	values.Level = compaction.ValueLevel
	values.Meta.Num = 9
	values.Meta.IsValueFile = true
	return &Edit{Added: []LevelTable{keys, values}, Removed: []RemovedTable{{Level: compaction.ValueLevel, Num: 3}}}
}

// The first is the example of the comment in edit.go.
func TestEditGolden(t *testing.T) {
	for _, c := range []struct {
		e    *Edit
		want string
	}{
		{&Edit{NextFile: 9}, "04 09"},
		{&Edit{}, ""},
		{&Edit{Deleted: compaction.RangeTombstones{{Lower: []byte("a"), Upper: []byte("c"), Seq: 300}}},
			"08 01 61 01 63 ac 02"},
		{&Edit{Ended: compaction.RangeTombstones{{Lower: []byte("a"), Seq: 1}}}, "09 01 61 00 01"},
		{&Edit{Owner: 300, Inode: 7}, "0b ac02 07"},
		{&Edit{DroppedObjects: []DroppedObject{{Table: 7, Object: 300, At: 5}}}, "0c 07 ac02 05"},
		{&Edit{DeletedObjects: []uint64{300}, Age: 9, Reads: []TableRead{{Table: 7, At: 5}}},
			"0d ac02  0e 09  0f 07 05"},
		{sampleEdit(), "01 ac02  02 05 4d  03 e807  04 09" +
			"05 02 08 ff01 8020  01 61 8102  01 62 00  01 03  04 01 32" +
			"06 00 03"},
		{sampleEditWithZstdAndExpiry(), "05 02 08 ff01 8020  01 61 8102  01 62 00  01 03  04 01 32" +
			"12  13 01 ac02 02 03"},
		{sampleEditWithValueFiles(), "05 02 08 ff01 8020  01 61 8102  01 62 00  01 03  04 01 32  14 ac02" +
			"05 07 09 ff01 8020  01 61 8102  01 62 00  01 03  04 01 32  06 07 03"},
	} {
		if got := c.e.encode(nil); !bytes.Equal(got, fromHex(t, c.want)) {
			t.Errorf("got % x, want %s", got, c.want)
		}
		again, err := DecodeEdit(c.e.encode(nil))
		if err != nil || !reflect.DeepEqual(again, c.e) {
			t.Errorf("%+v became %+v, %v", c.e, again, err)
		}
	}
}

func TestEditRefusesMalformed(t *testing.T) {
	whole := sampleEdit().encode(nil)
	fields := map[int]bool{0: true, 3: true, 6: true, 9: true, 11: true, len(whole) - 3: true}
	for n := range whole {
		if _, err := DecodeEdit(whole[:n]); (err == nil) != fields[n] {
			t.Errorf("the first %d bytes of % x: %v", n, whole, err)
		}
	}
	for name, s := range map[string]string{
		"unknown tag":          "0a 01",
		"range backwards":      "08 01 63 01 61 05",
		"range without keys":   "08 01 61 01 61 05",
		"range before all":     "08 00 01 61 05",
		"range at sequence 0":  "08 01 61 01 63 00",
		"ranges overlap":       "08 01 61 01 63 05 08 01 62 01 64 05",
		"ranges out of order":  "09 01 63 00 05 09 01 61 01 62 05",
		"tag 0":                "00",
		"owner 0":              "0b 00 30",
		"cleared, not away":    "05 02 08 ff01 8020  01 61 8102  01 62 00  01 03  04 01 32  10 05",
		"zstd, no table":       "12",
		"expiry, no table":     "13 01 01 01 01",
		"expiry cut short":     "05 02 08 ff01 8020  01 61 8102  01 62 00  01 03  04 01 32  13 01 01 01",
		"references, no table": "14 01",
		"level 8":              "06 08 03",
		"level of a table":     "05 08 08 ff01 8020  01 61 8102  01 62 00  01 03  04 01 32",
		"key past the end":     "05 02 08 ff01 8020  20 61",
		"key over the limit":   "05 02 08 ff01 8020  818004 61",
		"bounds out of order":  "05 02 08 ff01 8020  01 62 8102  01 61 00  01 03  04 01 32",
		"number over 64 bits":  "04 ffffffffffffffffff02",
		"number cut short":     "04 80",
	} {
		if _, err := DecodeEdit(fromHex(t, s)); !errors.Is(err, ErrMalformed) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func FuzzEdit(f *testing.F) {
	f.Add(sampleEdit().encode(nil))
	f.Add(sampleEditWithZstdAndExpiry().encode(nil))
	f.Add(sampleEditWithValueFiles().encode(nil))
	f.Add([]byte{tagNextFile, 9})
	f.Add([]byte{tagDeleted, 1, 'a', 1, 'c', 5, tagDeleted, 1, 'd', 0, 6, tagEnded, 1, 'a', 1, 'b', 9})
	f.Add([]byte{tagRemove, 1, 2, tagRemove, 1, 3})
	f.Add([]byte{tagLog, 0, 0x30})
	f.Add([]byte{tagAdd, 0, 1, 1, 1, 0xff, 0xff, 0x03})
	f.Fuzz(func(t *testing.T, data []byte) {
		e, err := DecodeEdit(data)
		if err != nil {
			if !errors.Is(err, ErrMalformed) {
				t.Fatal(err)
			}
			return
		}
		if n := len(e.Added) + len(e.Removed); n > len(data) {
			t.Fatalf("%d tables in %d bytes", n, len(data))
		}
		again, err := DecodeEdit(e.encode(nil))
		if err != nil || !reflect.DeepEqual(e, again) {
			t.Fatalf("%+v became %+v, %v", e, again, err)
		}
	})
}

func fromHex(t testing.TB, s string) []byte {
	t.Helper()
	b, err := hex.DecodeString(strings.ReplaceAll(s, " ", ""))
	if err != nil {
		t.Fatal(err)
	}
	return b
}
