package version

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
)

// flaggedHistory returns the states of four replicas after random writes, changes of expiry, purges
// and merges. Equal timestamps are common.
func flaggedHistory(seed uint64, p Policy) (states []Object) {
	rng := rand.New(rand.NewPCG(seed, 5))
	objects := make([]Object, 4)
	for step := range uint64(40) {
		i := rng.IntN(len(objects))
		o, other := objects[i], objects[rng.IntN(len(objects))]
		s := Sibling{Dot: Dot{MakeActor(uint32(i), 1), step + 1}, Stamp: o.MaxStamp() + Stamp(1+rng.IntN(3)),
			Value: fmt.Append(nil, step), Expires: uint64(rng.IntN(4))}
		if rng.IntN(5) == 0 {
			s.Tombstone, s.Value, s.Expires = true, nil, 0
		}

		switch rng.IntN(6) {
		case 0:
			s.IsBlind = !s.Tombstone
			o = o.Update(o.Clock, s, p)
		case 1:
			s.Stamp = max(s.Stamp, other.MaxStamp()+1)
			o = o.Update(other.Clock, s, p)
		case 2:
			o, _ = o.ChangeExpiry(ExpiryChange{Seen: o.Clock, Expires: uint64(rng.IntN(4)), Dot: s.Dot,
				Stamp: o.LastExpiryChange() + 1})
		case 3:
			o = o.Emptied(int64(rng.IntN(3)))
		default:
			o = Merge(o, other, p)
		}
		objects[i] = o
		if len(o.Clock) > 0 {
			states = append(states, o)
		}
	}
	return states
}

func TestMergeLawsWithBlindWritesAndExpiryChanges(t *testing.T) {
	for seed := range uint64(600) {
		p := Policy(seed % 2)
		states := flaggedHistory(seed, p)
		rng := rand.New(rand.NewPCG(seed, 6))
		for range 20 {
			a, b, c := states[rng.IntN(len(states))], states[rng.IntN(len(states))], states[rng.IntN(len(states))]
			same := func(law string, x, y Object) {
				if x.Digest() != y.Digest() || !bytes.Equal(x.AppendTo(nil), y.AppendTo(nil)) {
					t.Fatalf("seed %d: not %s:\n%+v\n%+v", seed, law, x, y)
				}
			}
			m := Merge(a, b, p)
			same("commutative", m, Merge(b, a, p))
			same("idempotent", Merge(a, a, p), a)
			same("associative", Merge(m, c, p), Merge(a, Merge(b, c, p), p))

			encoded := m.AppendTo(nil)
			back, err := DecodeObject(encoded)
			if err != nil || DigestOf(encoded) != m.Digest() || len(encoded) > m.MaxEncodedBytes() {
				t.Fatalf("seed %d: %x: %v", seed, encoded, err)
			}
			same("decoded", back, m)

			stub, _ := DecodeStub(a.AppendStub(nil))
			if fromStub, ok := stub.Merge(b, p); ok {
				same("merged by its stub", fromStub, m)
			}

			for _, s := range a.Siblings {
				isKept := slices.ContainsFunc(m.Siblings, func(x Sibling) bool { return x.Dot == s.Dot })
				if p == KeepSiblings && !b.Clock.Covers(s.Dot) && !isKept {
					t.Fatalf("seed %d: %v is dropped for a concurrent write", seed, s)
				}
			}
		}
	}
}

func TestEncodingOfAChangedExpiry(t *testing.T) {
	actor := MakeActor(2, 1)
	o := Object{}.Update(nil, Sibling{Dot: Dot{actor, 1}, Value: []byte("v"), Expires: 100}, KeepSiblings)
	o, _ = o.ChangeExpiry(ExpiryChange{Seen: o.Clock, Dot: Dot{actor, 2}, Stamp: 6})
	if got := hex.EncodeToString(o.AppendTo(nil)); got != "03010100000002000000020101010006010276" {
		t.Errorf("encoded %s", got)
	}
}

func TestExtensionSurvivesAPurgeOnAnotherReplica(t *testing.T) {
	s := Sibling{Dot: Dot{1, 1}, Stamp: 5, Value: []byte("v"), Expires: 100}
	o := Object{}.Update(nil, s, KeepSiblings)
	change := ExpiryChange{Seen: o.Clock, Expires: 200, Now: 99, Dot: Dot{1, 2}, Stamp: 6}
	extended, _ := o.ChangeExpiry(change)
	if v := Merge(o.Emptied(100), extended, KeepSiblings).ValuesAt(150); len(v) != 1 || string(v[0].Value) != "v" {
		t.Errorf("the values are %v", v)
	}

	change.Now = 100
	if revived, ok := o.ChangeExpiry(change); ok || len(revived.ValuesAt(100)) > 0 {
		t.Errorf("an expired value has returned: %v", revived)
	}
}

func TestAbandonedAttemptStaysVoidAfterAChangeOfExpiry(t *testing.T) {
	attempt := Sibling{Dot: Dot{1, 1}, Stamp: 5, Value: []byte("v"), Expires: 100}
	o := Object{}.Update(nil, attempt, KeepSiblings)
	o, _ = o.ChangeExpiry(ExpiryChange{Seen: o.Clock, Dot: Dot{1, 2}, Stamp: 6})
	deleted := Object{}.Update(Clock{}.WithMarker(attempt), Sibling{Dot: Dot{2, 1}, Stamp: 9, Tombstone: true},
		KeepSiblings)
	if v := Merge(o, deleted, KeepSiblings).Values(); len(v) > 0 {
		t.Errorf("the attempt has returned: %v", v)
	}
}
