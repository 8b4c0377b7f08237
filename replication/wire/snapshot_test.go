package wire

import (
	"bytes"
	"testing"
	"time"
)

// Every request and lease that can be decoded has exactly one encoding.
func FuzzSnapshotMessages(f *testing.F) {
	for step := range SnapshotRelease + 2 {
		r := SnapshotRequest{Step: step, Handle: SnapshotHandle{7}, Lower: []byte("a"), Upper: []byte("b"),
			Entries: 300, Keys: [][]byte{[]byte("j"), []byte("k")}}
		msg := r.Op().Encode()
		if _, err := DecodeSnapshotRequest(msg); (err == nil) != (step <= SnapshotRelease) {
			f.Errorf("step %d: %v", step, err)
		}
		f.Add(msg)
	}
	f.Add(SnapshotLease{Period: time.Minute}.AppendTo(nil))
	f.Fuzz(func(t *testing.T, msg []byte) {
		if r, err := DecodeSnapshotRequest(msg); err == nil && !bytes.Equal(r.Op().Encode(), msg) {
			t.Errorf("the request %x is encoded as %x", msg, r.Op().Encode())
		}
		if l, err := DecodeSnapshotLease(msg); err == nil && (l.Period <= 0 || len(l.AppendTo(nil)) > len(msg)) {
			t.Errorf("%x is decoded as %v", msg, l)
		}
	})
}
