package cas

import (
	"bytes"
	"errors"
	"fmt"
	"reflect"
	"testing"

	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// lockstep is a leader with one acceptor. Each round trip delivers all messages that have been sent.
type lockstep struct {
	Leader
	acceptor AcceptorState
	records  map[string]Record
	commits  int // Accepts of the commit record
	now      int64

	maxSends int // messages in one round trip
}

func newLockstep() *lockstep {
	s := &lockstep{acceptor: AcceptorState{Whole: true}, records: map[string]Record{}}
	s.Leader = Leader{Proposer: 7, IsQuorum: func(ids []ring.NodeID) bool { return len(ids) > 0 }}
	s.Begin(0)
	return s
}

func (s *lockstep) roundTrip() {
	sends := s.Sends
	s.Sends, s.maxSends = nil, max(s.maxSends, len(sends))
	for _, m := range sends {
		key := m.Key
		if m.Kind == Promise {
			key = CommitKey(0)
		}
		if m.Kind == Accept && IsCommitKey(key) {
			s.commits++
		}
		resp, next, _ := s.acceptor.Respond(&m.Message, s.records[string(key)])
		s.records[string(key)] = next
		s.Receive(names[0], &resp, s.now)
	}
}

// execute runs transactions concurrently, and returns their requests and the number of round trips.
func (s *lockstep) execute(t *testing.T, txns ...*wire.Txn) (requests []*Request, trips int) {
	t.Helper()
	s.Done = nil
	for _, txn := range txns {
		r := &Request{IsRead: len(txn.Writes) == 0, Txn: &Txn{Txn: txn}}
		for _, w := range txn.Writes {
			r.Txn.Expiries = append(r.Txn.Expiries, w.Expires)
		}
		requests = append(requests, r)
		s.Add(wire.NewTransact(txn).Key, r, s.now)
	}
	for ; len(s.Done) < len(txns); trips++ {
		if len(s.Sends) == 0 {
			t.Fatalf("only %d of %d transactions are done", len(s.Done), len(txns))
		}
		s.roundTrip()
	}
	return requests, trips
}

func writesOf(value []byte, keys ...string) *wire.Txn {
	txn := new(wire.Txn)
	for _, key := range keys {
		txn.Writes = append(txn.Writes, wire.TxnWrite{Key: []byte(key), Value: value})
	}
	return txn
}

func TestRoundTripsOfTransactions(t *testing.T) {
	s := newLockstep()
	both, one := writesOf([]byte("v"), "a", "b"), writesOf([]byte("v"), "a")
	one.Checks = []wire.Check{{Key: []byte("a"), If: wire.IfPresent}}
	failing := writesOf([]byte("v"), "a", "b")
	failing.Checks = []wire.Check{{Key: []byte("a"), If: wire.IfAbsent}}
	s.execute(t, both)
	for _, c := range []struct {
		name           string
		txns           []*wire.Txn
		trips, commits int
	}{
		{"two keys, before the previous writes are applied", []*wire.Txn{both}, 1, 1},
		{"a snapshot", []*wire.Txn{{Reads: [][]byte{[]byte("a"), []byte("b")}}}, 1, 0},
		{"a failed check", []*wire.Txn{failing}, 1, 0},
		{"concurrent transactions share a record", []*wire.Txn{both, both, both, both}, 2, 2},
		{"one key that the record still names", []*wire.Txn{one}, 3, 1},
		{"one key", []*wire.Txn{one}, 1, 0},
	} {
		s.commits = 0
		if _, trips := s.execute(t, c.txns...); trips != c.trips || s.commits != c.commits {
			t.Errorf("%s: %d round trips and %d commit records, want %d and %d", c.name, trips, s.commits, c.trips,
				c.commits)
		}
	}
	s.Resend()
	if s.roundTrip(); s.IsBusy() || !s.records[string(CommitKey(0))].Deleted {
		t.Error("the leader has not cleared the commit record and released its state")
	}
}

// The deletion of an expired value must be chosen before a transaction reports the key as absent,
// even while the commit record names it. A later leader with a slower clock would return the value.
func TestTransactionDeletesExpiredValue(t *testing.T) {
	s := newLockstep()
	txn := writesOf([]byte("v"), "a", "b")
	txn.Writes[0].Expires = 10
	s.execute(t, txn)
	s.now = 10
	r, _ := s.execute(t, &wire.Txn{Reads: [][]byte{[]byte("a"), []byte("b")}})
	if reads := r[0].Txn.Result.Reads; reads[0].Version != 0 || reads[1].Version == 0 {
		t.Errorf("reads %+v", reads)
	}
	if !s.records["a"].Deleted {
		t.Errorf("the stored record is %+v", s.records["a"])
	}
}

// Large transactions neither share a commit record nor repeat their writes in the next one, so a record
// always fits in a message.
func TestCommitRecordsAreBounded(t *testing.T) {
	s := newLockstep()
	value := make([]byte, maxBatchBytes/3)
	var txns []*wire.Txn
	for i := range 4 {
		txns = append(txns, writesOf(value, fmt.Sprint("a", i), fmt.Sprint("b", i)))
	}
	s.execute(t, txns...)
	if c, err := DecodeCommit(s.records[string(CommitKey(0))].Value); len(c.Entries) != 2 || err != nil {
		t.Errorf("the last commit record has %d entries, %v", len(c.Entries), err)
	}
}

// The messages for a transaction with many keys are paced, and all its writes are applied.
func TestLargeTransactionDoesNotFloodAcceptors(t *testing.T) {
	s := newLockstep()
	var keys []string
	for i := range 3*maxWindow + 1 {
		keys = append(keys, fmt.Sprint("k", i))
	}
	s.execute(t, writesOf([]byte("old"), keys...), writesOf([]byte("new"), keys...))
	for len(s.Sends) > 0 {
		s.roundTrip()
	}
	if s.maxSends > maxWindow+1 {
		t.Errorf("%d messages were outstanding", s.maxSends)
	}
	for _, key := range keys {
		if got := s.records[key].Value; string(got) != "new" {
			t.Fatalf("%s has the value %q", key, got)
		}
	}
}

// An expired key that waits for a place in the window must not keep the leader in a loop.
func TestTransactionOnManyExpiredKeys(t *testing.T) {
	s := newLockstep()
	write, read := new(wire.Txn), new(wire.Txn)
	for i := range 2 * maxWindow {
		key := fmt.Append(nil, "k", i)
		write.Writes = append(write.Writes, wire.TxnWrite{Key: key, Expires: 10})
		read.Reads = append([][]byte{key}, read.Reads...)
	}
	s.execute(t, write)
	for len(s.Sends) > 0 {
		s.roundTrip()
	}
	s.now = 10
	r, _ := s.execute(t, read)
	for i, state := range r[0].Txn.Result.Reads {
		if state.Version != 0 {
			t.Fatalf("%s has not expired", read.Reads[i])
		}
	}
}

// A transaction on very large values fails before the leader has all of them in memory.
func TestTransactionOnLargeValuesIsRefused(t *testing.T) {
	s := newLockstep()
	txn := writesOf(nil, "a", "b")
	r := &Request{Txn: &Txn{Txn: txn}}
	s.records["a"] = Record{At: makeAt(1, 1), Version: 1, Value: []byte("v")}
	s.roundTrip()
	s.Add([]byte("a"), r, 0)
	r.Txn.fetchedBytes = MaxFetchedBytes
	s.roundTrip()
	if !errors.Is(r.Err, wire.ErrTxnTooLarge) || r.IsProposed || s.IsBusy() {
		t.Errorf("error %v, sent %v, busy %v", r.Err, r.IsProposed, s.IsBusy())
	}
}

func TestCommitKeySelectsItsPartition(t *testing.T) {
	for part := range ring.Partition(ring.Partitions) {
		if key := CommitKey(part); ring.PartitionOf(key) != part || !IsCommitKey(key) || ring.IsCompanion(key) {
			t.Fatalf("partition %d has the key %q", part, key)
		}
	}
}

func FuzzDecodeCommit(f *testing.F) {
	seed := appendCommitEntry(nil, "a", &Record{Version: 1 << 24, Value: []byte("v"), Expires: 5})
	f.Add(appendCommitEntry(seed, "b", &Record{Version: 1<<24 + 1, Deleted: true}))
	f.Add([]byte("\x02\x010\x01\x010\x010\x0100\x01\x0100\x01")) // with floors
	staged := []CommitEntry{{[]byte("c"), Record{Version: 1<<24 + 2, Value: []byte("w")}}}
	f.Add(appendCommitEntry(encodeHead([]*Intent{{ID: 1, Age: 2, Home: 3, Writes: staged, Reads: [][]byte{{'d'}}}},
		[]*Mark{{ID: 4, Parts: []ring.Partition{5, 1023}}}), "a", &Record{Version: 1 << 24}))
	f.Fuzz(func(t *testing.T, value []byte) {
		c, err := DecodeCommit(value)
		if err != nil || len(c.Entries)+len(c.Intents)+len(c.Marks) == 0 {
			return
		}
		var intents []*Intent
		var marks []*Mark
		for i := range c.Intents {
			intents = append(intents, &c.Intents[i])
		}
		for i := range c.Marks {
			marks = append(marks, &c.Marks[i])
		}
		encoded := encodeHead(intents, marks)
		for _, e := range c.Entries {
			encoded = appendCommitEntry(encoded, string(e.Key), &e.Record)
		}
		_, writes, _ := floor.Cut(value) // the floors that may precede them are not entries
		if again, err := DecodeCommit(encoded); err != nil || !reflect.DeepEqual(again, c) ||
			!bytes.Equal(encoded, writes) {
			t.Errorf("%x decodes to %+v, which encodes to %x", value, c, encoded)
		}
	})
}

// A result of nearly 8 MiB did not fit in the queue to the forwarding node, and was dropped.
func TestResultThatCannotBeForwardedIsRefused(t *testing.T) {
	large := Record{At: 1, Version: 1, Value: make([]byte, wire.MaxObjectValueBytes)}
	for reads, want := range map[int]error{2: nil, 3: wire.ErrTxnTooLarge} {
		r := &Request{Txn: &Txn{Txn: &wire.Txn{Reads: make([][]byte, reads)}}}
		if r.checkTxn(func([]byte) Record { return large }, 1); !errors.Is(r.Err, want) {
			t.Errorf("%d reads: got %v, want %v", reads, r.Err, want)
		}
	}
}
