package attempt

import (
	"bytes"
	"encoding/binary"
	"testing"

	"kvd/replication/fields"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// responseOf returns what a search finds for the attempt that has made a version, if that is also its ID.
func responseOf(s *Store, r *Results, version uint64) (response []byte, isFound bool) {
	search := Search{ID: version, At: State{Version: version}}
	s.Follow(0, &search, r)
	return search.Response, search.IsFound
}

func largeNote(version uint64) []byte {
	return AppendWrite(Note{Version: version, Writes: 1}.AppendTo(nil), version, make([]byte, 10_000))
}

func TestOtherLeadersDoNotDisplaceTheResultsOfAFailedOne(t *testing.T) {
	const limit = 330_000
	var s Store
	var r Results
	for version := uint64(1); version <= 1000; version++ {
		leader := []ring.NodeID{"a", "b"}[version%2]
		if version <= 100 {
			leader = "failed"
		}
		s.Add(0, Abridge(largeNote(version), 0), limit)
		if r.Add(leader, 0, largeNote(version), limit); r.bytes > limit {
			t.Fatalf("the results take %d bytes", r.bytes)
		}
	}
	for version, want := range map[uint64]int{1: 0, 91: 10_000, 100: 10_000, 500: 0, 1000: 10_000} {
		if response, isFound := responseOf(&s, &r, version); !isFound || len(response) != want {
			t.Errorf("attempt %d: found %t, with %d bytes; want %d", version, isFound, len(response), want)
		}
	}
}

func TestAbridgeOmitsOnlyTheExcess(t *testing.T) {
	var s Store
	s.Add(0, Abridge(bytes.Join([][]byte{note(1, State{}, 1), largeNote(2), largeNote(3)}, nil), 15_000), 15_000)
	for version, want := range map[uint64]int{1: 1, 2: 0, 3: 10_000} {
		if response, isFound := responseOf(&s, new(Results), version); !isFound || len(response) != want {
			t.Errorf("attempt %d: found %t, with %d bytes; want %d", version, isFound, len(response), want)
		}
	}
}

func TestTemplateReceivesTheVersionsOfItsWrites(t *testing.T) {
	response := func(versionOf func(int) uint64) []byte {
		inner := binary.AppendUvarint(binary.AppendUvarint([]byte("a"), versionOf(299)), versionOf(0))
		return append(fields.AppendField(nil, inner), 'z')
	}
	for _, round := range []uint64{1, 15, 16, 2047, 2048, 1 << 39} { // the length of a uvarint changes between some
		results := make([]wire.KeyState, 300)
		results[0].Version, results[299].Version = round<<24|1, round<<24|sequenceMask
		invocations := AppendInvocation(nil, 7, Ticket{At: round<<24 | 5}, response)
		want := AppendWrite(nil, 7, response(func(write int) uint64 { return results[write].Version }))
		if got := CompleteInvocations(nil, invocations, results); !bytes.Equal(got, want) ||
			CountInvocations(invocations) != 1 {
			t.Errorf("round %d: %x, want %x", round, got, want)
		}
		results[0].Version = 0
		if got := CompleteInvocations(nil, invocations, results); !bytes.Equal(got, AppendWrite(nil, 7, nil)) {
			t.Errorf("round %d, with a delete: %x", round, got)
		}

		// A template that is noted as a write must not become the response.
		var s Store
		s.Add(0, append(Note{Version: 7, Writes: 2}.AppendTo(nil), invocations...), 1000)
		if got, isFound := responseOf(&s, new(Results), 7); !isFound || len(got) > 0 {
			t.Errorf("round %d, without completion: found %t, with %x", round, isFound, got)
		}
	}
}
