package capture

import (
	"fmt"
	"reflect"
	"testing"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

func serve(t *testing.T, r *Recorder, prefix string, id ID, round uint64, now time.Duration) Response {
	t.Helper()
	op, err := wire.DecodeOp(Request([]byte(prefix), []byte("t"), []byte(prefix+"{t}"), id).Encode())
	if err != nil {
		t.Fatal(err)
	}
	response, err := DecodeResponse(r.Serve(nil, &op, round, now)[1:])
	if err != nil {
		t.Fatal(err)
	}
	return response
}

func TestCaptureHasTheLastWritesOfItsTag(t *testing.T) {
	r := &Recorder{MaxBytes: 1 << 20}
	page := string(ring.Companion([]byte("b/"), []byte("{t}"), []byte("p")))
	r.Record(Write{Key: []byte("b/{t}early")}, 0)
	id := serve(t, r, "b/", ID{}, 1, 0).ID
	for i, key := range []string{"b/{t}a", "b/{u}a", "other/{t}a", page, "b/{t}a"} {
		r.Record(Write{Key: []byte(key), Value: fmt.Append(nil, i), Version: uint64(i), Expires: 9}, 0)
	}
	if got := serve(t, r, "b/mine", id, 1, 0); got.Result != Lost {
		t.Errorf("a request for a narrower prefix has received %+v", got)
	}
	want := []Write{{[]byte(page), []byte("3"), 3, 9}, {[]byte("b/{t}a"), []byte("4"), 4, 9}}
	if got := serve(t, r, "b/", id, 1, 0); !reflect.DeepEqual(got.Writes, want) || r.bytes != 0 || r.IsActive() {
		t.Errorf("got %+v, and %d bytes remain", got, r.bytes)
	}
}

func TestIncompleteCaptureIsRefused(t *testing.T) {
	for name, c := range map[string]struct {
		maxBytes, valueBytes int
		round                uint64
		now                  time.Duration
		want                 Result
	}{
		"another round":      {1 << 20, 1, 2, 0, Lost},
		"expired":            {1 << 20, 1, 1, 2 * lifetime, Lost},
		"out of memory":      {1000, 1000, 1, 0, TooLarge},
		"over a transaction": {1 << 30, wire.MaxTxnBytes, 1, 0, TooLarge},
	} {
		r := &Recorder{MaxBytes: c.maxBytes}
		id := serve(t, r, "b/", ID{}, 1, 0).ID
		for _, size := range []int{1, c.valueBytes, 1} {
			r.Record(Write{Key: []byte("b/{t}a"), Value: make([]byte, size), Version: 1}, 0)
		}
		if got := serve(t, r, "b/", id, c.round, c.now); got.Result != c.want || got.Writes != nil || r.bytes != 0 {
			t.Errorf("%s: got %+v, and %d bytes remain", name, got, r.bytes)
		}
	}
}

func FuzzDecode(f *testing.F) {
	f.Add(Response{ID: ID{1, 2}, Writes: []Write{{[]byte("k"), []byte("v"), 3, 4}}}.appendTo(nil)[1:])
	f.Fuzz(func(t *testing.T, b []byte) {
		recorder := Recorder{MaxBytes: 200}
		if recorder.Serve(nil, &wire.Op{Key: []byte("k"), Value: b}, 1, 0); recorder.bytes > recorder.MaxBytes {
			t.Errorf("%x takes %d bytes", b, recorder.bytes)
		}
		if r, err := DecodeResponse(b); err == nil {
			if again, err := DecodeResponse(r.appendTo(nil)[1:]); err != nil || !reflect.DeepEqual(r, again) {
				t.Errorf("%x is decoded as %+v, and then as %+v, %v", b, r, again, err)
			}
		}
	})
}
