package version

import (
	"encoding/hex"
	"math/rand/v2"
	"strings"
	"testing"
)

// Objects without an expiry time keep their encoding and digest, on which replicas, Merkle trees
// and hints rely.
func TestObjectsWithoutExpiryKeepTheirBytes(t *testing.T) {
	a, b := MakeActor(2, 1), MakeActor(3, 7)
	for _, x := range []struct {
		o      Object
		bytes  string
		digest uint64
	}{
		{Object{Clock: Clock{{a, 1}}, Siblings: []Sibling{{Dot: Dot{a, 1}, Value: []byte("v")}}},
			"01 01 0100000002000000 01 01 00 01 00 02 76", 0x7766b91df94064bb},
		{Object{Clock: Clock{{a, 4}, {b, 2}}, Siblings: []Sibling{
			{Dot: Dot{a, 3}, Stamp: 300, Value: []byte("two")}, {Dot: Dot{b, 2}, Stamp: 5, Tombstone: true}}},
			"01 02 0100000002000000 04 0700000003000000 02 02 00 03 ac02 06 74776f 01 02 05 01",
			0x8f768362fdceef9a},
	} {
		got := x.o.AppendTo(nil)
		if want := strings.ReplaceAll(x.bytes, " ", ""); hex.EncodeToString(got) != want {
			t.Errorf("encoded %x, not %s", got, want)
		}
		if x.o.Digest() != x.digest || DigestOf(got) != x.digest {
			t.Errorf("digests %#x and %#x, not %#x", x.o.Digest(), DigestOf(got), x.digest)
		}
	}
}

func TestExpiringObjectGolden(t *testing.T) {
	o := Object{}.Update(nil, Sibling{Dot: Dot{MakeActor(2, 1), 1}, Value: []byte("v"), Expires: 1000},
		KeepSiblings)
	if got := hex.EncodeToString(o.AppendTo(nil)); got != "02010100000002000000010100010006e80776" {
		t.Errorf("encoded %s", got)
	}
	e := o.Emptied(1000)
	if got := hex.EncodeToString(e.AppendTo(nil)); got != "02010100000002000000010100010003e807c17ef14136d493a2" {
		t.Errorf("emptied %s", got)
	}
	for now, there := range map[int64]int{-5: 1, 0: 1, 999: 1, 1000: 0, 5000: 0} {
		if n := len(o.ValuesAt(now)); n != there {
			t.Errorf("%d values at %d", n, now)
		}
		if n := len(e.ValuesAt(now)); n != 0 {
			t.Errorf("%d emptied values at %d", n, now)
		}
	}
}

// drawExpiry gives some siblings an expiry time, which is the same on all replicas.
func drawExpiry(o Object) Object {
	o.Siblings = append([]Sibling(nil), o.Siblings...)
	for i := range o.Siblings {
		if s := &o.Siblings[i]; !s.Tombstone && s.Dot.Seq%3 != 0 {
			s.Expires = 100 + s.Dot.Seq%7
		}
	}
	return o
}

// Replicas purge expired values at different times. Purging changes no digest, and merging does not
// restore purged bytes.
func TestPurgedValuesStayPurged(t *testing.T) {
	for seed := range uint64(300) {
		h := newHistory(seed, 3, KeepSiblings)
		for range 40 {
			h.step()
		}
		rng := rand.New(rand.NewPCG(seed, 1))
		a, b := drawExpiry(h.objects[0]), drawExpiry(h.objects[1])
		until := int64(98 + rng.IntN(10))
		e := a.Emptied(until)
		if e.Digest() != a.Digest() || DigestOf(e.AppendTo(nil)) != DigestOf(a.AppendTo(nil)) {
			t.Fatalf("seed %d: the digest of %v changes with its bytes", seed, a)
		}
		for _, m := range []Object{Merge(e, a, KeepSiblings), Merge(a, e, KeepSiblings)} {
			if string(m.AppendTo(nil)) != string(e.AppendTo(nil)) {
				t.Fatalf("seed %d: merged with what it was: %v", seed, m)
			}
		}
		one, other := Merge(e, b, KeepSiblings), Merge(b, e, KeepSiblings)
		if string(one.AppendTo(nil)) != string(other.AppendTo(nil)) {
			t.Fatalf("seed %d: %v one way, %v the other", seed, one, other)
		}
		if next := e.NextExpiry(); next != 0 && next <= uint64(until) {
			t.Fatalf("seed %d: after %d the next to empty is at %d", seed, until, next)
		}
		for _, o := range []Object{a, e, one} {
			if len(o.Clock) == 0 {
				continue
			}
			back, err := DecodeObject(o.AppendTo(nil))
			if err != nil || string(back.AppendTo(nil)) != string(o.AppendTo(nil)) || back.Digest() != o.Digest() {
				t.Fatalf("seed %d: %v came back as %v, %v", seed, o, back, err)
			}
		}
	}
}

func TestDecodeExpiringRefuses(t *testing.T) {
	for _, text := range []string{
		"0201010000000200000001010001000476",              // nothing expires
		"020101000000020000000101000100060076",            // expires at 0
		"020101000000020000000101000100" + "07e80776",     // purged, with a length
		"020101000000020000000101000100" + "03e807000000", // half a hash
		"020101000000020000000101000100" + "0576",         // tombstone with a value
	} {
		raw, err := hex.DecodeString(text)
		if err != nil {
			t.Fatal(err)
		}
		if o, err := DecodeObject(raw); err == nil {
			t.Errorf("%s passes: %v", text, o)
		}
	}
}
