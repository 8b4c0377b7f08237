package attempt

import (
	"bytes"
	"reflect"
	"testing"

	"kvd/replication/wire"
)

func note(version uint64, base State, ids ...uint64) []byte {
	b := Note{Version: version, Base: base, Writes: len(ids)}.AppendTo(nil)
	for _, id := range ids {
		b = AppendWrite(b, id, []byte{byte(id)})
	}
	return b
}

func TestSearch(t *testing.T) {
	var s Store
	for _, n := range [][]byte{
		note(11, State{Version: 5}, 1), note(12, State{Version: 11}, 2, 3),
		note(13, State{Version: 12}, 4), // proposed, but not chosen
		note(20, State{Version: 12}),
		note(31, State{Version: 30}), // 30 has no note
		note(41, State{Gen: 7}), note(42, State{Gen: 10}), note(43, State{Gen: 11}),
	} {
		s.Add(3, n, 1000)
	}
	s.Add(4, note(30, State{Version: 20}), 1000) // another partition
	for name, x := range map[string]struct {
		id, version uint64
		want        string
	}{
		"the current version":                {3, 12, "applied"},
		"an earlier version":                 {1, 20, "applied"},
		"a version that is not on the chain": {4, 20, "not applied"},
		"a key that has not changed":         {9, 5, "not applied"},
		"a gap":                              {9, 31, "unknown"},
		"a new key":                          {9, 41, "not applied"},
		"a purge of older tombstones":        {9, 42, "not applied, unless version 1.2 has purged"},
		"a key that may have been purged":    {9, 43, "unknown"},
	} {
		search := Search{ID: x.id, Ticket: Ticket{At: 10, Gen: 7}, At: State{Version: x.version}}
		s.Follow(3, &search, new(Results))
		got := "unknown"
		if search.IsNotApplied(false) {
			got = "not applied"
		} else if search.IsNotApplied(true) {
			got = "not applied, unless version 1.2 has purged"
		} else if search.IsFound && bytes.Equal(search.Response, []byte{byte(x.id)}) {
			got = "applied"
		}
		if got != x.want {
			t.Errorf("%s: %s, want %s", name, got, x.want)
		}
	}
}

func TestStoreKeepsRecentNotesWithinItsLimit(t *testing.T) {
	const limit = 1000
	var s Store
	for version := uint64(2); version <= 1000; version++ {
		s.Add(0, note(version, State{Version: version - 1}, version), limit)
	}
	if n := len(s.recent) + len(s.older); n > 2*limit+10 {
		t.Errorf("the store has %d bytes", n)
	}
	for id, isKept := range map[uint64]bool{950: true, 500: false} {
		search := Search{ID: id, Ticket: Ticket{At: 1}, At: State{Version: 1000}}
		if s.Follow(0, &search, new(Results)); search.IsFound != isKept || search.IsNotApplied(true) {
			t.Errorf("attempt %d: %+v", id, search)
		}
	}
}

func TestGuessedTicketReplacesNoKnownOne(t *testing.T) {
	const round = sequenceMask + 1
	var table Table
	table.Set(1, Ticket{At: 2*round + 5})
	table.Set(2, Ticket{At: 9 * round})
	tickets := AppendTicket(nil, 2, Ticket{At: round + 1}) // that of the request always counts
	tickets = AppendTicket(AppendTicket(tickets, 1, Ticket{At: 3 * round}), 3, Ticket{At: round, Gen: 4})
	table.Merge(tickets)
	got := []Ticket{table.Get(1), table.Get(2), table.Get(3)}
	if want := []Ticket{{At: 2*round + 5}, {At: round + 1}, {At: round, Gen: 4}}; !reflect.DeepEqual(got, want) {
		t.Errorf("%v, want %v", got, want)
	}
}

func FuzzDecoders(f *testing.F) {
	f.Add((&Attempt{ID: 1, Ticket: Ticket{2, 3}, IsInquiry: true, Invocations: AppendWrite(nil, 5, nil)}).AppendTo(nil))
	f.Add((&Search{ID: 1, At: State{Version: 9}, IsFound: true, Response: []byte("r")}).AppendTo(nil))
	f.Add(note(11, State{Version: 5}, 1))
	f.Add(Wrap(AppendTicket(nil, 1, Ticket{2, 3}), []byte{byte(wire.StatusOK)}))
	f.Fuzz(func(t *testing.T, b []byte) {
		if a, err := Decode(b); err == nil && !bytes.Equal(a.AppendTo(nil), b) {
			t.Errorf("%x was decoded as %+v", b, a)
		}
		if s, err := DecodeSearch(b); err == nil && !bytes.Equal(s.AppendTo(nil), b) {
			t.Errorf("%x was decoded as %+v", b, s)
		}
		if tickets, inner, ok := Unwrap(b); ok {
			new(Table).Merge(tickets)
			if !bytes.Equal(Wrap(tickets, inner), b) {
				t.Errorf("%x was unwrapped as %x and %x", b, tickets, inner)
			}
		}
		if short := Abridge(b, 0); len(short) > len(b) {
			t.Errorf("%x was abridged to %x", b, short)
		}
		CompleteInvocations(nil, b, []wire.KeyState{{Version: 1}})
		var store Store
		store.Add(0, b, 1<<20)
		search := Search{ID: 1, At: State{Version: 11}}
		if store.Follow(0, &search, new(Results)); search.At.Version > 11 {
			t.Errorf("the search went forward to %d", search.At.Version)
		}
	})
}
