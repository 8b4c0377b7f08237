package register

import (
	"bytes"
	"encoding/hex"
	"reflect"
	"strings"
	"testing"
)

// The example encodings in message.go.
const (
	messageBytes = "03 01 6b  02 01 61 07  01 62 09 00 00 00 00 00 00 00" + valueBytes
	recordBytes  = "01  02 01 61 07  02 01 61 07" + valueBytes
	valueBytes   = "02  01 02 01 61 07  01 01 62 09 00 00 00 00 00 00 00  00  02 68 69"
)

func unhex(s string) []byte {
	b, err := hex.DecodeString(strings.ReplaceAll(s, " ", ""))
	if err != nil {
		panic(err)
	}
	return b
}

func TestBytes(t *testing.T) {
	at, b := Ballot{2, "a", 7}, Voter{"b", 9}
	v := Value{Version: 2, Made: []Ballot{at}, Voters: []Voter{b}, Data: []byte("hi")}
	m := Message{Kind: Accept, Key: "k", Ballot: at, Voter: b, Value: v}
	if got := m.AppendTo(nil); !bytes.Equal(got, unhex(messageBytes)) {
		t.Errorf("% x", got)
	}
	if got, err := DecodeMessage(unhex(messageBytes)); err != nil || !reflect.DeepEqual(got, m) {
		t.Errorf("%+v, %v", got, err)
	}
	r, _, _ := Record{}.Vote(b, &m)
	if got := r.AppendTo(nil); !bytes.Equal(got, unhex(recordBytes)) {
		t.Errorf("% x", got)
	}
	if got, err := DecodeRecord(unhex(recordBytes)); err != nil || !reflect.DeepEqual(got, r) {
		t.Errorf("%+v, %v", got, err)
	}
	if got := v.AppendTo(nil); !bytes.Equal(got, unhex("01"+valueBytes)) {
		t.Errorf("% x", got)
	}
	if got, err := DecodeValue(unhex("01" + valueBytes)); err != nil || !reflect.DeepEqual(got, v) {
		t.Errorf("%+v, %v", got, err)
	}
}

func TestDecodeRefuses(t *testing.T) {
	const (
		key     = "01 6b  02 01 61 07"
		disk9   = "01 62 09 00 00 00 00 00 00 00"
		disk8   = "01 62 08 00 00 00 00 00 00 00"
		none    = "01 62 00 00 00 00 00 00 00 00"
		version = "02  01 02 01 61 07"
	)
	for msg, reason := range map[string]string{
		"08" + key + disk9:                                  "unknown kind",
		"01" + key + disk9 + "00":                           "trailing bytes",
		"03" + key + disk9:                                  "truncated",
		"03" + key + disk9 + version + "02" + disk9:         "truncated",
		"04" + key + none:                                   "voter has no disk ID",
		"03" + key + disk9 + version + "00 00 00":           "value has no voters",
		"03" + key + disk9 + version + "01" + none + "0000": "value has no voters",
		"03" + key + disk9 + version + "02" + disk9 + disk8: "duplicate voter",
		"03" + key + disk9 + version + "02" + disk9 + none:  "duplicate voter",
	} {
		if _, err := DecodeMessage(unhex(msg)); err == nil || !strings.Contains(err.Error(), reason) {
			t.Errorf("%s: %v, want %q", msg, err, reason)
		}
	}
	if _, err := DecodeRecord(unhex("02" + recordBytes[2:])); err == nil {
		t.Error("a later format is read")
	}
}

func FuzzDecodeMessage(f *testing.F) {
	f.Add(unhex(messageBytes))
	for kind := Prepare; kind <= Open; kind++ {
		m := Message{Kind: kind, Ballot: Ballot{1, "a", 300}, Voter: Voter{"b", 1}, Last: Ballot{1, "a", 299}}
		f.Add(m.AppendTo(nil))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		m, err := DecodeMessage(b)
		if err != nil {
			return
		}
		if again := m.AppendTo(nil); !bytes.Equal(again, b) {
			t.Errorf("%x is accepted, and encoded as %x", b, again)
		}
	})
}

func FuzzDecodeRecord(f *testing.F) {
	f.Add(unhex(recordBytes))
	f.Add((&Record{}).AppendTo(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		r, err := DecodeRecord(b)
		if err != nil {
			return
		}
		if again := r.AppendTo(nil); !bytes.Equal(again, b) {
			t.Errorf("%x is accepted, and encoded as %x", b, again)
		}
	})
}
