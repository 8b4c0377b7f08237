package floor

import (
	"bytes"
	"fmt"
	"testing"
	"time"
)

func FuzzDecode(f *testing.F) {
	one := Floor{Scope{Prefix: "b/", Except: "b/x", IsFlush: true}, 7, 1}
	set := new(Set).With(one)
	f.Add(append(set.AppendTo(nil), 1, 2))
	f.Add((&Removal{Floor: one, Idle: time.Second}).Request([]byte("k")).Value)
	f.Fuzz(func(t *testing.T, b []byte) {
		if s, writes, err := Cut(b); err == nil && !bytes.Equal(append(s.AppendTo(nil), writes...), b) {
			t.Errorf("%x is decoded as %+v", b, s)
		}
		if r, ok := DecodeRemoval(b); ok && !bytes.HasPrefix(b, r.appendTo(nil)) {
			t.Errorf("%x is decoded as %+v", b, r)
		}
		if c, err := DecodeCount(b); err == nil && !bytes.HasPrefix(b, c.AppendTo(nil)) {
			t.Errorf("%x is decoded as %+v", b, c)
		}
	})
}

func TestStoredFormat(t *testing.T) {
	set := new(Set).With(Floor{Scope{Prefix: "b/", Except: "b/x", IsFlush: true}, 7, 1})
	if got, want := fmt.Sprintf("%x", set.AppendTo(nil)), "0200010102622f03622f78010701"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
