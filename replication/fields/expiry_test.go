package fields

import (
	"bytes"
	"testing"
)

func TestOlderVersionsRefuseAHiddenExpiry(t *testing.T) {
	b := AppendExpiry(nil, 1000, true)
	if at, isHidden := (&Decoder{Rest: b}).Expiry(); string(b) != "\xe8\x87\x00" || at != 1000 || !isHidden {
		t.Errorf("%x is decoded as %d, %v", b, at, isHidden)
	}
	old := Decoder{Rest: b}
	if at := old.Uvarint(); old.Reason == "" {
		t.Errorf("an older version reads %d", at)
	}
}

// Digests require that each expiry time has only one encoding.
func FuzzExpiry(f *testing.F) {
	for _, seed := range []string{"", "\x00", "\x80\x00", "\xe8\x07v", "\xe8\x87\x00v", "\xe8\x87\x80\x00"} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		d := Decoder{Rest: b}
		at, isHidden := d.Expiry()
		again := append(AppendExpiry(nil, at, isHidden), d.Rest...)
		if d.Reason == "" && !bytes.Equal(again, b) || isHidden && at == 0 {
			t.Errorf("%x is decoded as %d, %v", b, at, isHidden)
		}
	})
}
