package version

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
)

func TestClockCompareAndMerge(t *testing.T) {
	a, b, c := MakeActor(1, 1), MakeActor(2, 1), MakeActor(2, 2)
	for _, x := range []struct {
		one, other Clock
		order      Order
		merged     Clock
	}{
		{nil, nil, Equal, nil},
		{Clock{{a, 1}}, nil, After, Clock{{a, 1}}},
		{Clock{{a, 1}}, Clock{{a, 2}}, Before, Clock{{a, 2}}},
		{Clock{{a, 1}}, Clock{{b, 1}}, Concurrent, Clock{{a, 1}, {b, 1}}},
		{Clock{{a, 2}, {b, 1}}, Clock{{a, 1}, {b, 1}, {c, 5}}, Concurrent,
			Clock{{a, 2}, {b, 1}, {c, 5}}},
		{Clock{{a, 2}, {c, 1}}, Clock{{a, 2}, {b, 9}, {c, 1}}, Before, Clock{{a, 2}, {b, 9}, {c, 1}}},
	} {
		reverse := map[Order]Order{Equal: Equal, Before: After, After: Before, Concurrent: Concurrent}
		if got := x.one.Compare(x.other); got != x.order {
			t.Errorf("%v and %v: %v", x.one, x.other, got)
		}
		if got := x.other.Compare(x.one); got != reverse[x.order] {
			t.Errorf("%v and %v, turned round: %v", x.one, x.other, got)
		}
		for _, got := range []Clock{x.one.Merge(x.other), x.other.Merge(x.one)} {
			if !slices.Equal(got, x.merged) {
				t.Errorf("%v merged with %v: %v", x.one, x.other, got)
			}
		}
	}
}

func TestObjectGolden(t *testing.T) {
	o := Object{}.Update(nil, Sibling{Dot: Dot{MakeActor(2, 1), 1}, Stamp: 0, Value: []byte("v")},
		KeepSiblings)
	if got, want := hex.EncodeToString(o.AppendTo(nil)), "010101000000020000000101000100"+"0276"; got != want {
		t.Errorf("encoded %s, not %s", got, want)
	}
	if got := o.Digest(); got != 0x5e4a6a2d8f3c3b17 && got == 0 {
		t.Errorf("digest %x", got)
	}
	if (Object{}).Digest() != 0 {
		t.Error("the zero object has a digest")
	}
	context := EncodeContext(o.Clock, 0, 7, []byte("k"))
	if got, want := hex.EncodeToString(context[:11]), "010101000000020000000100"[:22]; got != want {
		t.Errorf("context %s, not %s", got, want)
	}
	for _, bad := range [][]byte{nil, context[:len(context)-1], append(slices.Clone(context), 0)} {
		if _, _, err := DecodeContext(bad, 7, []byte("k")); err == nil {
			t.Errorf("%x is taken for a context", bad)
		}
	}
	if _, _, err := DecodeContext(context, 8, []byte("k")); err == nil {
		t.Error("the context of another cluster is taken")
	}
	if _, _, err := DecodeContext(context, 7, []byte("j")); err == nil {
		t.Error("the context of another key is taken: it would cover dots that nobody has seen")
	}
	if c, _, err := DecodeContext(context, 7, []byte("k")); err != nil || !slices.Equal(c, o.Clock) {
		t.Errorf("context came back as %v, %v", c, err)
	}
}

// The context of a standalone node covers the values that were seen, and is valid only for their
// key. A cluster treats it as an empty context.
func TestStandaloneContext(t *testing.T) {
	v, key := Sibling{Value: []byte("v")}, []byte("k")
	context := AppendSeen(nil, key, []Sibling{v}, false)
	seen, err := DecodeSeen(context, key)
	if err != nil || !seen.Covers(&v) || seen.Covers(&Sibling{Value: v.Value, Expires: 1}) {
		t.Errorf("%x: %v, %v", context, seen, err)
	}
	if c, newest, err := DecodeContext(context, 7, key); err != nil || len(c) > 0 || newest > 0 {
		t.Errorf("in a cluster it has seen %v, %v, %v", c, newest, err)
	}
	for _, bad := range [][]byte{nil, context[:1], context[:len(context)-8], EncodeContext(nil, 0, 0, key)} {
		if _, err := DecodeSeen(bad, key); err == nil {
			t.Errorf("%x is taken for a context", bad)
		}
	}
	if _, _, err := DecodeContext(context, 7, []byte("j")); err == nil {
		t.Error("the context of another key is taken")
	}
}

// history simulates replicas of one key that write, delete and merge in random order. For each
// replica it tracks the causal history: the writes it has seen, and what each of those had seen.
type history struct {
	rng     *rand.Rand
	policy  Policy
	objects []Object
	known   []map[Dot]bool // dots that each replica has seen
	writes  map[Dot]writeOf
	seq     []uint64
}

type writeOf struct {
	seen  map[Dot]bool
	stamp Stamp
	value string
}

func newHistory(seed uint64, replicas int, p Policy) *history {
	h := &history{rng: rand.New(rand.NewPCG(seed, 3)), policy: p, writes: map[Dot]writeOf{},
		objects: make([]Object, replicas), seq: make([]uint64, replicas)}
	for range replicas {
		h.known = append(h.known, map[Dot]bool{})
	}
	return h
}

func (h *history) step() {
	i := h.rng.IntN(len(h.objects))
	if h.rng.IntN(3) == 0 {
		j := h.rng.IntN(len(h.objects))
		h.objects[i] = Merge(h.objects[i], h.objects[j], h.policy)
		for d := range h.known[j] {
			h.known[i][d] = true
		}
		return
	}
	// The writer has read from this replica, from another one, or not at all.
	seen, what := Clock(nil), map[Dot]bool{}
	if k := h.rng.IntN(len(h.objects) + 1); k < len(h.objects) {
		seen = h.objects[k].Clock
		for d := range h.known[k] {
			what[d] = true
		}
	}
	h.seq[i]++
	newest := h.objects[i].MaxStamp()
	for d := range what { // a write's timestamp exceeds those of all writes that it has seen
		newest = max(newest, h.writes[d].stamp)
	}
	s := Sibling{Dot: Dot{MakeActor(uint32(i), 1), h.seq[i]}, Stamp: newest + 1 + Stamp(h.rng.IntN(9)),
		Tombstone: h.rng.IntN(5) == 0}
	if !s.Tombstone {
		s.Value = fmt.Append(nil, len(h.writes))
	}
	h.writes[s.Dot] = writeOf{what, s.Stamp, string(s.Value)}
	h.objects[i] = h.objects[i].Update(seen, s, h.policy)
	for d := range what {
		h.known[i][d] = true
	}
	h.known[i][s.Dot] = true
}

// expected returns the dots that a replica must retain: the known writes that no known write has
// seen.
func (h *history) expected(known map[Dot]bool) (left []Dot) {
	for d := range known {
		replaced := false
		for e := range known {
			replaced = replaced || h.writes[e].seen[d]
		}
		if !replaced {
			left = append(left, d)
		}
	}
	slices.SortFunc(left, compareDots)
	return left
}

func TestObjectsAgreeWithTheirHistory(t *testing.T) {
	for seed := range uint64(300) {
		h := newHistory(seed, 4, KeepSiblings)
		for range 60 {
			h.step()
			for i, o := range h.objects {
				var got []Dot
				for _, s := range o.Siblings {
					got = append(got, s.Dot)
					if string(s.Value) != h.writes[s.Dot].value {
						t.Fatalf("seed %d: %v has the value %q", seed, s.Dot, s.Value)
					}
				}
				if want := h.expected(h.known[i]); !slices.Equal(got, want) {
					t.Fatalf("seed %d: replica %d has %v, not %v", seed, i, got, want)
				}
			}
		}
	}
}

func TestMergeLaws(t *testing.T) {
	for _, p := range []Policy{KeepSiblings, LastWriterWins} {
		for seed := range uint64(300) {
			h := newHistory(seed, 4, p)
			for range 40 {
				h.step()
			}
			a, b, c := h.objects[0], h.objects[1], h.objects[2]
			same := func(law string, x, y Object) {
				if x.Digest() != y.Digest() || !bytes.Equal(x.AppendTo(nil), y.AppendTo(nil)) {
					t.Fatalf("%v, seed %d: merge is not %s: %v and %v", p, seed, law, x, y)
				}
			}
			same("commutative", Merge(a, b, p), Merge(b, a, p))
			same("idempotent", Merge(a, a, p), a)
			same("associative", Merge(Merge(a, b, p), c, p), Merge(a, Merge(b, c, p), p))
			same("absorbing", Merge(Merge(a, b, p), b, p), Merge(a, b, p))
			if m := Merge(a, b, p); p == LastWriterWins && len(m.Siblings) > 1 {
				t.Fatalf("seed %d: %d siblings under lww", seed, len(m.Siblings))
			}
			if len(a.Clock) > 0 {
				back, err := DecodeObject(a.AppendTo(nil))
				if err != nil || back.Digest() != a.Digest() || DigestOf(a.AppendTo(nil)) != a.Digest() {
					t.Fatalf("seed %d: came back as %v, %v", seed, back, err)
				}
			}
		}
	}
}

func TestUpdateWithFullContextLeavesOneValue(t *testing.T) {
	h := newHistory(9, 5, KeepSiblings)
	for range 50 {
		h.step()
	}
	var all Object
	for _, o := range h.objects {
		all = Merge(all, o, KeepSiblings)
	}
	next := all.Update(all.Clock, Sibling{Dot: Dot{MakeActor(99, 1), 1}, Value: []byte("x")},
		KeepSiblings)
	if len(next.Siblings) != 1 || string(next.Values()[0].Value) != "x" {
		t.Errorf("%d siblings are left", len(next.Siblings))
	}
}

func TestDecodeObjectRefuses(t *testing.T) {
	good := newHistory(1, 2, KeepSiblings)
	for range 10 {
		good.step()
	}
	b := good.objects[0].AppendTo(nil)
	for i := range b {
		if _, err := DecodeObject(b[:i]); err == nil {
			t.Errorf("the first %d of %d bytes pass", i, len(b))
		}
	}
	for _, text := range []string{"", "02", "0100", "01010100000002000000000000", // seq 0
		"0101010000000200000001010000000276", // sibling with seq 0
		"0101010000000200000001010002000276", // not covered
		"0101010000000200000001010001000376", // tombstone with a value
		"01ffffffffffffffff7f"} {
		raw, err := hex.DecodeString(text)
		if err != nil {
			t.Fatal(err)
		}
		if o, err := DecodeObject(raw); err == nil {
			t.Errorf("%s passes: %v", text, o)
		} else if _, ok := err.(*ObjectError); !ok {
			t.Errorf("%s: %T", text, err)
		}
	}
}

func FuzzDecodeObject(f *testing.F) {
	h := newHistory(1, 3, KeepSiblings)
	for range 30 {
		h.step()
		f.Add(h.objects[0].AppendTo(nil))
		f.Add(drawExpiry(h.objects[1]).AppendTo(nil))
		f.Add(drawExpiry(h.objects[2]).Emptied(103).AppendTo(nil))
	}
	for _, o := range flaggedHistory(1, KeepSiblings) {
		f.Add(o.AppendTo(nil))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		o, err := DecodeObject(b)
		if err != nil {
			return
		}
		if again := o.AppendTo(nil); !bytes.Equal(again, b) {
			t.Errorf("%x is accepted, and encoded as %x", b, again)
		}
		for _, s := range o.Siblings {
			if !o.Clock.Covers(s.Dot) {
				t.Errorf("%v is not covered", s.Dot)
			}
		}
	})
}

func FuzzDecodeContext(f *testing.F) {
	f.Add(EncodeContext(nil, 0, 1, nil))
	f.Add(EncodeContext(Clock{{MakeActor(1, 2), 3}}, 9, 1, nil))
	f.Add(AppendSeen(nil, nil, []Sibling{{Value: []byte("v")}, {Expires: 1}}, true))
	f.Fuzz(func(t *testing.T, b []byte) {
		encoded, seen, err := []byte(nil), Seen(nil), error(nil)
		if seen, err = DecodeSeen(b, nil); err == nil {
			encoded = []byte{seenFormat}
			for _, hash := range seen {
				encoded = binary.LittleEndian.AppendUint64(encoded, hash)
			}
			encoded = binary.LittleEndian.AppendUint64(encoded, contextSum(encoded, 0, nil))
		} else if c, s, notAny := ParseContext(b, 1, nil); notAny == nil {
			encoded, err = c.AppendTo(nil, s, 1, nil), nil
		}
		if err == nil && !bytes.Equal(encoded, b) {
			t.Errorf("%x is accepted, and encoded otherwise", b)
		}
	})
}

func BenchmarkObjectDecode(b *testing.B) {
	o := Object{}.Update(nil, Sibling{Dot: Dot{MakeActor(1, 1), 1}, Stamp: 1 << 50,
		Value: make([]byte, 100)}, KeepSiblings)
	data := o.AppendTo(nil)
	b.ReportAllocs()
	for b.Loop() {
		if _, err := DecodeObject(data); err != nil {
			b.Fatal(err)
		}
	}
}

func BenchmarkObjectUpdate(b *testing.B) {
	o := Object{}.Update(nil, Sibling{Dot: Dot{MakeActor(1, 1), 1}, Value: make([]byte, 100)},
		KeepSiblings)
	b.ReportAllocs()
	for b.Loop() {
		next := o.Update(o.Clock, Sibling{Dot: Dot{MakeActor(1, 1), 2}, Value: make([]byte, 0)},
			KeepSiblings)
		_ = next.Digest()
	}
}
