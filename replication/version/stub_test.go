package version

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
)

func TestStubGolden(t *testing.T) {
	o := Object{}.Update(nil, Sibling{Dot: Dot{MakeActor(2, 1), 1}, Value: []byte("v")}, KeepSiblings)
	const want = "01" + "bb6440f91db96677" + "010101000000020000000101000100" + "00"
	if got := hex.EncodeToString(o.AppendStub(nil)); got != want {
		t.Errorf("encoded %s, not %s", got, want)
	}
}

// Three replicas write, delete, purge and merge. Whenever a stub reports success, its result equals
// that of the full object. It reports success whenever none of its values survives.
func TestStubMatchesFullObject(t *testing.T) {
	enough := map[bool]int{}
	for seed := range uint64(300) {
		r, policy := rand.New(rand.NewPCG(seed, 5)), Policy(seed%2)
		var replicas [3]Object
		for step := range uint64(40) {
			i, other := r.IntN(3), replicas[r.IntN(3)]
			old, came := replicas[i], Object{}
			if len(old.Clock) == 0 {
				old = old.Update(nil, Sibling{Dot: Dot{MakeActor(uint32(i), 1), 1}, Value: []byte("0")}, policy)
			}
			stub, err := DecodeStub(old.AppendStub(nil))
			if err != nil || stub.Digest != old.Digest() || stub.Object.Deleted() != old.Deleted() ||
				stub.Object.NextExpiry() != old.NextExpiry() {
				t.Fatalf("seed %d: %+v of %+v: %v", seed, stub, old, err)
			}
			var got, want Object
			var ok bool
			if r.IntN(2) == 0 {
				came, want = other, Merge(old, other, policy)
				got, ok = stub.Merge(other, policy)
			} else {
				s := Sibling{Dot: Dot{MakeActor(uint32(i), 1), step + 2}, Stamp: Stamp(step + 1)}
				if s.Tombstone = r.IntN(4) == 0; !s.Tombstone {
					s.Value, s.Expires = fmt.Append(nil, step), r.Uint64N(3)
				}
				want = old.Update(other.Clock, s, policy)
				got, ok = stub.Update(other.Clock, s, policy)
			}
			stays := slices.ContainsFunc(want.Values(), func(s Sibling) bool {
				return old.has(s.Dot) && !came.has(s.Dot)
			})
			if ok == stays || ok && !bytes.Equal(got.AppendTo(nil), want.AppendTo(nil)) {
				t.Fatalf("seed %d, step %d: %+v, %t; with the object %+v", seed, step, got, ok, want)
			}
			enough[ok]++
			replicas[i] = want.Emptied(r.Int64N(2))
		}
	}
	if enough[true] < 1000 || enough[false] < 1000 {
		t.Errorf("whether a stub was enough: %v", enough)
	}
}

func FuzzDecodeStub(f *testing.F) {
	s := Sibling{Dot: Dot{MakeActor(2, 1), 1}, Value: []byte("v")}
	f.Add(Object{}.Update(nil, s, KeepSiblings).AppendStub(nil))
	s.Expires = 1000
	f.Add(Object{}.Update(nil, s, KeepSiblings).AppendStub(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		if stub, err := DecodeStub(b); err == nil && !bytes.Equal(stub.Object.AppendTo(nil), b[stubHeaderBytes:]) {
			t.Errorf("%x is read as %+v", b, stub)
		}
	})
}
