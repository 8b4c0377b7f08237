package version

import (
	"math/rand/v2"
	"slices"
	"testing"
)

func attemptAt(node uint32, stamp Stamp, value string) Sibling {
	return Sibling{Dot: Dot{MakeActor(node, 1), uint64(stamp)}, Stamp: stamp, Value: []byte(value)}
}

func repeatOf(value string, floor Stamp) Object {
	seen := Clock{}.WithMarker(Sibling{Value: []byte(value), Stamp: floor})
	return Object{}.Update(seen, attemptAt(9, floor+1, value), KeepSiblings)
}

func TestMarkerVoidsOnlyItsValueUpToItsTimestamp(t *testing.T) {
	expiring := attemptAt(1, 10, "v")
	expiring.Expires = 5
	for _, c := range []struct {
		other  Sibling
		isVoid bool
	}{
		{attemptAt(1, 10, "v"), true}, {attemptAt(1, 11, "v"), false}, {attemptAt(1, 10, "w"), false},
		{expiring, false},
	} {
		other := Object{}.Update(nil, c.other, KeepSiblings)
		merged := Merge(other, repeatOf("v", 10), KeepSiblings)
		if merged.has(c.other.Dot) == c.isVoid || !merged.Clock.Covers(c.other.Dot) {
			t.Errorf("%+v: got %+v", c.other, merged)
		}
	}
}

func TestMarkerVoidsAPurgedValue(t *testing.T) {
	first := attemptAt(1, 10, "v")
	first.Expires = 5
	purged := Object{}.Update(nil, first, KeepSiblings).Emptied(6)
	first.Expires = 7
	if o := purged.Update(Clock{}.WithMarker(first), attemptAt(2, 11, "v"), KeepSiblings); o.has(first.Dot) {
		t.Errorf("got %+v", o)
	}
}

func TestMarkerForTheEmptyValueDoesNotVoidAStub(t *testing.T) {
	stub, err := DecodeStub(Object{}.Update(nil, attemptAt(1, 10, "v"), KeepSiblings).AppendStub(nil))
	if err != nil {
		t.Fatal(err)
	}
	repeat := repeatOf("", 10)
	_, isMerged := stub.Merge(repeat, KeepSiblings)
	_, isUpdated := stub.Update(repeat.Clock, attemptAt(2, 12, "w"), KeepSiblings)
	if isMerged || isUpdated {
		t.Errorf("without the values: merged %v, updated %v", isMerged, isUpdated)
	}
}

func TestContextHasNoMarkers(t *testing.T) {
	o := repeatOf("v", 10)
	seen, _, err := DecodeContext(EncodeContext(o.Clock.Retiring(3), o.MaxStamp(), 1, nil), 1, nil)
	if err != nil || !slices.Equal(seen, Clock{o.Siblings[0].Dot}) {
		t.Errorf("got %v, %v", seen, err)
	}
}

func TestReplicasWithMarkersConverge(t *testing.T) {
	for seed := range uint64(300) {
		r := rand.New(rand.NewPCG(seed, 0))
		replicas := make([]Object, 3)
		for stamp := Stamp(10); stamp < 40; stamp++ {
			i := r.IntN(len(replicas))
			s, seen := attemptAt(uint32(1+i), stamp, string(rune('a'+r.IntN(3)))), Clock{}
			switch r.IntN(4) {
			case 0:
				replicas[i] = Merge(replicas[i], replicas[r.IntN(len(replicas))], KeepSiblings)
				continue
			case 1:
				seen = seen.WithMarker(Sibling{Value: s.Value, Stamp: stamp - 1})
			case 2:
				seen = seen.Retiring(stamp - 5)
			}
			replicas[i] = replicas[i].Update(seen, s, KeepSiblings)
		}
		for i := range 3 * len(replicas) {
			replicas[(i+1)%3] = Merge(replicas[(i+1)%3], replicas[i%3], KeepSiblings)
		}
		for _, o := range replicas {
			if _, err := DecodeObject(o.AppendTo(nil)); err != nil || o.Digest() != replicas[0].Digest() {
				t.Fatalf("seed %d: %+v differs from %+v: %v", seed, o, replicas[0], err)
			}
		}
	}
}
