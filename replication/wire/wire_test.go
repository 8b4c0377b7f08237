package wire

import (
	"bytes"
	"encoding/hex"
	"errors"
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/kv"
)

// goldens are the worked bytes of docs/reference/protocol.md. They are the wire format: a change here breaks
// every client there is.
var goldens = []struct {
	name string
	r    Request
	hex  string
}{
	{"ping", Request{Kind: KindPing}, "01"},
	{"get", Request{Kind: KindGet, Key: []byte("k")}, "02 01 6b"},
	{"put", Request{Kind: KindPut, Durability: kv.Sync, Key: []byte("k"), Value: []byte("v")},
		"03 00 01 6b 01 76"},
	{"put nosync empty", Request{Kind: KindPut, Durability: kv.NoSync, Key: []byte("key")},
		"03 02 03 6b 65 79 00"},
	{"delete", Request{Kind: KindDelete, Durability: kv.Async, Key: []byte("k")}, "04 01 01 6b"},
	{"apply", Request{Kind: KindApply, Durability: kv.Sync,
		Ops: []byte("\x01\x01k\x01v\x00\x01j")}, "05 00 01 01 6b 01 76 00 01 6a"},
	{"scan", Request{Kind: KindScan, Lower: []byte("a"), Upper: []byte("b"), Entries: 300},
		"06 00 01 61 01 62 ac 02 00"},
	{"scan keys", Request{Kind: KindScan, KeysOnly: true, Bytes: 128}, "06 01 00 00 00 80 01"},
	{"status", Request{Kind: KindStatus}, "07"},
	{"flush", Request{Kind: KindFlush}, "08"},
	{"compact", Request{Kind: KindCompact, Lower: []byte("a")}, "09 01 61 00"},
	{"checkpoint", Request{Kind: KindCheckpoint, Dir: []byte("/c")}, "0a 02 2f 63"},
	{"scrub", Request{Kind: KindScrub}, "0b"},
	{"backup", Request{Kind: KindBackup, URL: []byte("/b"), Moment: 300}, "14 02 2f 62 ac 02"},
}

func unhex(t testing.TB, s string) []byte {
	t.Helper()
	b, err := hex.DecodeString(strings.ReplaceAll(s, " ", ""))
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// same compares requests; no bytes and nil are the same field.
func same(a, b Request) bool {
	for _, r := range []*Request{&a, &b} {
		for _, f := range []*[]byte{&r.Key, &r.Value, &r.Ops, &r.Lower, &r.Upper, &r.Dir} {
			if len(*f) == 0 {
				*f = nil
			}
		}
	}
	return reflect.DeepEqual(a, b)
}

func TestGoldenRequests(t *testing.T) {
	for _, g := range goldens {
		want := unhex(t, g.hex)
		if got := g.r.AppendTo(nil); !bytes.Equal(got, want) {
			t.Errorf("%s: encodes to % x, want % x", g.name, got, want)
		}
		got, err := DecodeRequest(want)
		if err != nil || !same(got, g.r) {
			t.Errorf("%s: decodes to %+v, %v; want %+v", g.name, got, err, g.r)
		}
	}
}

func TestMalformedRequests(t *testing.T) {
	for name, h := range map[string]string{
		"empty":                   "",
		"kind zero":               "00",
		"kind of the future":      "0c",
		"ping with a tail":        "01 00",
		"get without a key":       "02",
		"get cut in the key":      "02 02 6b",
		"get with a tail":         "02 01 6b 00",
		"get with a huge length":  "02 ff ff ff ff ff ff ff ff 7f 6b",
		"get with a long varint":  "02 81 00 6b",
		"get with an endless one": "02 ff ff ff ff ff ff ff ff ff ff 01",
		"put durability":          "03 03 01 6b 01 76",
		"put without a value":     "03 00 01 6b",
		"apply operation":         "05 00 02 01 6b",
		"apply cut":               "05 00 01 01 6b",
		"scan flags":              "06 02 00 00 00 00",
		"scan cut":                "06 00 00 00 00",
		"checkpoint path":         "0a 81 20" + strings.Repeat("2f", 4097),
	} {
		_, err := DecodeRequest(unhex(t, h))
		if _, ok := errors.AsType[*MessageError](err); !ok {
			t.Errorf("%s: got %v, want a *MessageError", name, err)
		}
	}
}

// withText gives an error a fixed text. The status identifies an error and its text is free-form, so
// the golden bytes must not depend on the current wording.
type withText struct {
	error
	text string
}

func (e withText) Error() string { return e.text }
func (e withText) Unwrap() error { return e.error }

func TestResponses(t *testing.T) {
	disk := withText{kv.ErrDiskFull, "lsm: disk full"}
	for _, c := range []struct {
		err   error
		write bool
		hex   string
		is    error
	}{
		{kv.ErrNotFound, false, "01", kv.ErrNotFound},
		{&kv.KeySizeError{Bytes: 300}, true, "02 ac 02", nil},
		{&kv.ValueSizeError{Bytes: 1}, true, "03 01", nil},
		{&kv.BatchSizeError{Bytes: 1}, true, "04 01", nil},
		{disk, true, "05 0e 6c 73 6d 3a 20 64 69 73 6b 20 66 75 6c 6c", kv.ErrDiskFull},
		{withText{kv.ErrReadOnly, "lsm: read only"}, true, "06 0e 6c 73 6d 3a 20 72 65 61 64 20 6f 6e 6c 79",
			kv.ErrReadOnly},
		{&kv.CorruptError{File: "f", Offset: -1, Reason: "r"}, false, "07 01 66 01 01 72", nil},
		{withText{kv.ErrClosed, "lsm: closed"}, false, "08 0b 6c 73 6d 3a 20 63 6c 6f 73 65 64", kv.ErrClosed},
		{errors.New("x"), false, "0c 01 78", nil},
	} {
		want := unhex(t, c.hex)
		encode := AppendError
		if c.write {
			encode = AppendWriteError
		}
		if got := encode(nil, c.err); !bytes.Equal(got, want) {
			t.Errorf("%v: encodes to % x, want % x", c.err, got, want)
		}
		_, err := DecodeResponse(want)
		if err == nil || (c.is != nil && !errors.Is(err, c.is)) {
			t.Errorf("%v: decodes to %v", c.err, err)
		}
		if again := encode(nil, err); c.is == nil && want[0] < 0x0b &&
			!bytes.Equal(again, want) {
			t.Errorf("%v: comes back as %v", c.err, err)
		}
	}
	for s, sentinel := range map[Status]error{StatusDraining: ErrDraining,
		StatusInDoubt: ErrInDoubt} {
		_, err := DecodeResponse(AppendText(nil, s, sentinel))
		if !errors.Is(err, sentinel) {
			t.Errorf("status %d decodes to %v", s, err)
		}
	}
	_, err := DecodeResponse(AppendWriteError(nil, errors.New("io")))
	if !errors.Is(err, ErrInDoubt) {
		t.Errorf("an unknown failure of a write is %v, want in doubt", err)
	}
	for _, h := range []string{"", "0d", "02", "02 81 00", "01 00", "07 01 66 01", "0c 02 78"} {
		_, err := DecodeResponse(unhex(t, h))
		if _, ok := errors.AsType[*MessageError](err); !ok {
			t.Errorf("answer %q: got %v, want a *MessageError", h, err)
		}
	}
}

func TestRandomRequestsRoundTrip(t *testing.T) {
	seed := testform.Seed(t)
	r := rand.New(rand.NewPCG(seed, 1))
	random := func(limit int) []byte {
		b := make([]byte, r.IntN(limit))
		for i := range b {
			b[i] = byte(r.Uint32())
		}
		return b
	}
	for range 2000 {
		want := Request{Kind: Kind(1 + r.IntN(int(KindScrub)))}
		if r.IntN(10) == 0 {
			want.Kind = KindBackup
		}
		switch want.Kind {
		case KindGet:
			want.Key = random(200)
		case KindPut, KindDelete:
			want.Durability, want.Key = kv.Durability(r.IntN(3)), random(200)
			if want.Kind == KindPut {
				want.Value = random(1000)
			}
		case KindScan:
			want.KeysOnly, want.Entries, want.Bytes = r.IntN(2) == 0, r.Uint64(), r.Uint64()
			want.Lower, want.Upper = random(20), random(20)
		case KindCompact:
			want.Lower, want.Upper = random(20), random(20)
		case KindCheckpoint:
			want.Dir = random(100)
		case KindBackup:
			want.URL, want.Moment = random(100), r.Uint64()
		case KindApply:
			var b kv.Batch
			for range r.IntN(5) {
				b.Put(append(random(9), 1), random(30))
				b.Delete(append(random(9), 1))
			}
			want.Ops = AppendOperations(nil, &b)
			var back kv.Batch
			fillBatch(&back, want.Ops)
			if !bytes.Equal(AppendOperations(nil, &back), want.Ops) {
				t.Fatalf("seed %d: operations change on their way", seed)
			}
		}
		got, err := DecodeRequest(want.AppendTo(nil))
		if err != nil || !same(got, want) {
			t.Fatalf("seed %d: %+v came back as %+v, %v", seed, want, got, err)
		}
	}
}

func FuzzRequest(f *testing.F) {
	for _, g := range goldens {
		f.Add(unhex(f, g.hex))
	}
	f.Fuzz(func(t *testing.T, msg []byte) {
		r, err := DecodeRequest(msg)
		if err != nil {
			if _, ok := errors.AsType[*MessageError](err); !ok {
				t.Fatalf("untyped error %v", err)
			}
			return
		}
		if again := r.AppendTo(nil); !bytes.Equal(again, msg) {
			t.Fatalf("% x re-encodes to % x", msg, again)
		}
	})
}

func FuzzResponse(f *testing.F) {
	for _, h := range []string{"00", "01", "02ac02", "0701660101 72", "0501 78", "0c0178"} {
		f.Add(unhex(f, h))
	}
	f.Fuzz(func(t *testing.T, msg []byte) {
		body, err := DecodeResponse(msg)
		if (err == nil) != (len(msg) > 0 && msg[0] == 0) || len(body) > len(msg) {
			t.Fatalf("% x: body % x, %v", msg, body, err)
		}
	})
}

func FuzzPage(f *testing.F) {
	f.Add(AppendPageEnd(AppendEntry(nil, []byte("a"), []byte("1"), false), []byte("b")), false)
	f.Add(AppendPageEnd(AppendEntry(nil, []byte("a"), nil, true), nil), true)
	f.Fuzz(func(t *testing.T, body []byte, keysOnly bool) {
		p := ReadPage(body, keysOnly)
		var again []byte
		for p.Next() {
			again = AppendEntry(again, p.Key, p.Value, keysOnly)
		}
		if p.Err() == nil && !bytes.Equal(AppendPageEnd(again, p.following), body) {
			t.Fatalf("% x is not canonical", body)
		}
		if _, following, err := MeasurePage(body, keysOnly, nil); err == nil && p.Err() != nil {
			t.Fatalf("measured, next %q, though %v", following, p.Err())
		}
	})
}

// While a partition moves, enough nodes may respond although too few of its old or new replicas do.
// The message must not then read "3 of 2 replicas".
func TestQuorumErrorsGiveTheCause(t *testing.T) {
	for _, c := range []struct {
		err  error
		want string
	}{
		{&UnavailableError{Need: 2, Got: 1}, "1 of 2 required replicas"},
		{&UnavailableError{Need: 2, Got: 3}, "the partition is moving"},
		{&UnavailableError{Need: 2}, "did not respond in time"},
		{&InDoubtError{Need: 2, Got: 1}, "1 of 2 required replicas"},
		{&InDoubtError{Need: 2, Got: 3}, "the partition is moving"},
		{&InDoubtError{Need: 1}, "replaced as the partition leader"},
	} {
		if got := c.err.Error(); !strings.Contains(got, c.want) {
			t.Errorf("%q, want %q in it", got, c.want)
		}
	}
}

func TestOutcomeRoundTrip(t *testing.T) {
	for _, want := range []Outcome{{}, {Version: 7, Node: 9}, {Version: 1 << 40, HasValue: true, Expires: 3},
		{Version: 1, Node: 1, HasValue: true, Value: []byte("v")}} {
		_, err := DecodeResponse(AppendOpWriteError(nil, &ConditionError{want}))
		refused, ok := errors.AsType[*ConditionError](err)
		if !ok || !errors.Is(err, ErrCondition) || !sameOutcome(refused.Outcome, want) {
			t.Errorf("%+v comes back as %v", want, err)
		}
		body, err := DecodeResponse(AppendOutcome(nil, &want))
		got, bad := DecodeOutcome(body)
		if err != nil || bad != nil || !sameOutcome(got, want) {
			t.Errorf("%+v comes back as %+v, %v, %v", want, got, err, bad)
		}
		a, err := DecodeOpResponse(AppendReadOutcome(nil, &Op{TellExpiry: true}, &want)[1:], true)
		at, ok := VersionOf(a.Context)
		if err != nil || !ok || at != want.Version || want.HasValue != (len(a.Values) == 1) {
			t.Errorf("%+v is read as %+v, %v", want, a, err)
		}
	}
	_, err := DecodeResponse(AppendOpWriteError(nil, &NotLeaderError{5}))
	if redirect, ok := errors.AsType[*NotLeaderError](err); !ok || redirect.Node != 5 {
		t.Errorf("the holder comes back as %v", err)
	}
	if _, ok := VersionOf([]byte{1, 2}); ok {
		t.Error("a context is taken for a version")
	}
}

func sameOutcome(a, b Outcome) bool {
	return a.Version == b.Version && a.Node == b.Node && a.HasValue == b.HasValue &&
		a.Expires == b.Expires && bytes.Equal(a.Value, b.Value)
}
