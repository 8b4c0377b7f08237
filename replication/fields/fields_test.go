package fields

import (
	"bytes"
	"encoding/binary"
	"testing"
)

func TestDecoder(t *testing.T) {
	msg := binary.AppendUvarint(AppendField(nil, []byte("ab")), 300)
	if want := []byte{2, 'a', 'b', 0xac, 2}; !bytes.Equal(msg, want) {
		t.Fatalf("% x, want % x", msg, want)
	}
	d := Decoder{Rest: append(msg, 7, 1, 2, 3, 4, 1, 0, 0, 0, 0, 0, 0, 0)}
	if f, n, b := d.Field(), d.Uvarint(), d.Byte(); string(f) != "ab" || n != 300 || b != 7 {
		t.Errorf("%q, %d, %d", f, n, b)
	}
	if a, b := d.Fixed32(), d.Fixed64(); a != 0x04030201 || b != 1 || d.Reason != "" || len(d.Rest) > 0 {
		t.Errorf("%x, %x, %+v", a, b, d)
	}
}

// The Decoder keeps the first failure, and reads nothing after it.
func TestDecoderRejectsMalformedInput(t *testing.T) {
	for _, c := range []struct {
		msg    []byte
		read   func(*Decoder)
		reason string
	}{
		{nil, func(d *Decoder) { d.Byte() }, "truncated"},
		{[]byte{0x80}, func(d *Decoder) { d.Uvarint() }, "truncated or overlong number"},
		{[]byte{0x81, 0}, func(d *Decoder) { d.Uvarint() }, "number not in its shortest form"},
		{[]byte{3, 1, 2}, func(d *Decoder) { d.Field() }, "field longer than the message"},
		{[]byte{1, 2, 3}, func(d *Decoder) { d.Fixed32() }, "truncated"},
		{[]byte{1, 2, 3, 4}, func(d *Decoder) { d.Fixed64() }, "truncated"},
	} {
		d := Decoder{Rest: c.msg}
		c.read(&d)
		d.Fail("another one")
		if d.Reason != c.reason || d.Byte() != 0 || d.Uvarint() != 0 || d.Field() != nil || d.Take(1) != nil {
			t.Errorf("% x: %q, want %q; %+v", c.msg, d.Reason, c.reason, d)
		}
	}
}
