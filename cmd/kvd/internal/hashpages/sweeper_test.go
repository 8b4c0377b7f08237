package hashpages

import (
	"context"
	"errors"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/client"
	"kvd/replication/localtxn"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// sweptStore is a store with a sweeper, and with hooks for the reads of the sweeper.
type sweptStore struct {
	frontend.Store
	t        *testing.T
	node     *node.Node
	now      time.Time
	afterGet func(key []byte) error
	deleted  map[string]bool // the keys that transactions have deleted
}

func eachSweptStore(t *testing.T, test func(t *testing.T, s *sweptStore)) {
	storetest.EachStore(t, func(t *testing.T, o frontend.Options) {
		if testing.Short() && o.Node == nil {
			t.Skip("the sweeper takes the same steps on a standalone node")
		}
		test(t, &sweptStore{Store: o.Store, t: t, node: o.Node, now: time.Now(), deleted: map[string]bool{}})
	})
}

func (s *sweptStore) Get(ctx context.Context, key []byte, o client.ReadOptions) (client.Values, error) {
	v, err := s.Store.Get(ctx, key, o)
	if s.afterGet != nil && err == nil {
		if err := s.afterGet(key); err != nil {
			return client.Values{}, err
		}
	}
	return v, err
}

func (s *sweptStore) Transact(ctx context.Context, txn client.Txn) (client.TxnResult, error) {
	result, err := s.Store.Transact(ctx, txn)
	for _, w := range txn.Writes {
		if w.Delete && err == nil {
			s.deleted[string(w.Key)] = true
		}
	}
	return result, err
}

// Ring leaves the node only the partition of the tests, which keeps a pass short.
func (s *sweptStore) Ring(ctx context.Context) (wire.Ring, error) {
	r, err := s.Store.Ring(ctx)
	if err == nil {
		owners := make([][]int, len(r.Owners))
		owners[ring.PartitionOf(tagged(""))] = r.Owners[0]
		r.Owners = owners
	}
	return r, err
}

func tagged(name string) []byte { return []byte("atomic/{t}" + name) }

// commit applies what a memoryTxn holds.
func (s *sweptStore) commit(txn *memoryTxn) {
	var writes []client.TxnWrite
	for key, held := range txn.data {
		writes = append(writes, client.TxnWrite{Key: []byte(key), Value: held.Value})
	}
	must(s.Transact(s.t.Context(), client.Txn{Writes: writes}))
}

func (s *sweptStore) create(key []byte, fields []Field) *memoryTxn {
	txn := newMemoryTxn()
	must(txn.open(key).Set(fields...))
	s.commit(txn)
	return txn
}

func (s *sweptStore) sweepAfter(d time.Duration) (int, error) {
	s.now = s.now.Add(d)
	return (&Sweeper{Store: s, Node: s.node}).Pass(s.t.Context(), s.now)
}

func (s *sweptStore) wantSwept(after time.Duration, want int) {
	s.t.Helper()
	if got, err := s.sweepAfter(after); got != want || err != nil {
		s.t.Fatalf("the sweeper has deleted %d keys, %v; want %d", got, err, want)
	}
}

func (s *sweptStore) fetch(keys [][]byte) (states []localtxn.Held, err error) {
	all, err := s.GetAll(s.t.Context(), keys, client.ReadOptions{})
	states = make([]localtxn.Held, len(keys))
	for i, v := range all {
		if len(v.All) > 0 {
			states[i] = localtxn.Held{Value: v.All[0], Version: v.Version}
		}
	}
	return states, err
}

func (s *sweptStore) wantFields(key []byte, want int) {
	s.t.Helper()
	if fields, _, err := Read(s.fetch, key); len(fields) != want || err != nil {
		s.t.Fatalf("%s has %d fields, %v; want %d", key, len(fields), err, want)
	}
}

const afterGrace = gracePeriod + time.Minute

func TestSweeperDeletesOnlyPartsWithoutRoot(t *testing.T) {
	eachSweptStore(t, func(t *testing.T, s *sweptStore) {
		fields, unused := numbered(0, 200, 100), 0
		s.create(tagged("live"), fields)
		unused += len(s.create(tagged("deleted"), numbered(0, sweepBatch+10, maxInlineBytes+1)).data) - 1
		must(s.Delete(t.Context(), tagged("deleted"), client.WriteOptions{}))
		unused += len(s.create(tagged("string"), fields).data) - 1
		must(s.Put(t.Context(), tagged("string"), []byte("v"), client.WriteOptions{}))
		unused += len(s.create(tagged("replaced"), fields).data) - 1
		s.create(tagged("replaced"), fields)

		s.wantSwept(0, 0)
		s.wantSwept(gracePeriod/2, 0)
		// A scan can still list the parts that the previous batch has deleted, so Pass may count them twice.
		if got, err := s.sweepAfter(afterGrace); len(s.deleted) != unused || got < unused || err != nil {
			t.Fatalf("the sweeper has deleted %d keys and counted %d, %v; want %d", len(s.deleted), got, err, unused)
		}
		s.wantSwept(afterGrace, 0)
		s.wantFields(tagged("live"), 200)
		s.wantFields(tagged("replaced"), 200)
		left := must((&pass{store: s}).list(t.Context(), ring.PartitionOf(tagged("")), nil, nil, 0))
		if want := 1 + 2*len(s.create(tagged("another"), fields).data); len(left) != want {
			t.Errorf("%d keys are left, want %d", len(left), want)
		}
	})
}

func TestSweeperDeletesNothingAfterFailedRead(t *testing.T) {
	eachSweptStore(t, func(t *testing.T, s *sweptStore) {
		s.create(tagged("h"), numbered(0, 200, 100))
		errRead := errors.New("the read has failed")
		s.afterGet = func(key []byte) error {
			if IsPart(key) {
				return nil
			}
			return errRead
		}
		for range 3 {
			if n, err := s.sweepAfter(afterGrace); n != 0 || !errors.Is(err, errRead) {
				t.Fatalf("deleted %d keys, %v", n, err)
			}
		}
		s.wantFields(tagged("h"), 200)
	})
}

func TestSweeperKeepsHashThatIsRenamedBetweenItsReads(t *testing.T) {
	eachSweptStore(t, func(t *testing.T, s *sweptStore) {
		from, to := tagged("a"), tagged("b")
		txn := s.create(from, numbered(0, 200, 100))
		must(s.Delete(t.Context(), from, client.WriteOptions{}))
		s.wantSwept(0, 0) // starts the grace period
		s.afterGet = func(key []byte) error {
			if !IsPart(key) {
				return nil
			}
			err := Move(txn, from, to, txn.Get(from))
			s.commit(txn)
			return err
		}
		s.wantSwept(afterGrace, 0)
		s.wantFields(to, 200)
	})
}

func TestSweeperAndImportExcludeEachOther(t *testing.T) {
	eachSweptStore(t, func(t *testing.T, s *sweptStore) {
		var claim *Claim
		txn := newMemoryTxn()
		err := Pairs(HashKind, tagged("h"), numbered(0, 200, 100), func(key, value []byte) (err error) {
			if _, suffix, isPart := ParsePart(key); claim == nil {
				claim, err = NewClaim("", value, s.now)
				txn.Put(claim.OwnerKey, claim.Pending, 0)
			} else if isPart {
				txn.Put(claim.PartKey(suffix), value, 0)
			}
			return err
		})
		s.commit(must(txn, err))
		for range 3 {
			s.wantSwept(claimPeriod/4, 0)
		}
		s.wantSwept(claimPeriod, len(txn.data))
		_, err = s.Transact(t.Context(), client.Txn{
			Checks: []client.Check{{Key: claim.OwnerKey, If: client.IfValue(claim.Pending)}}})
		if !errors.Is(err, client.ErrCondition) {
			t.Errorf("the condition of the import: %v", err)
		}
	})
}

// A read-only transaction of a standalone node takes no lock.
func TestViewSeesOneStateOfAHash(t *testing.T) {
	node, runs := storetest.Node(t), 0
	write := func(fields []Field) {
		must(0, node.Update(t.Context(), func(txn localtxn.Txn) error {
			_, err := new(must(Open(txn, HashKind, testKey))).Set(fields...)
			return err
		}))
	}
	write(numbered(0, 200, 100))
	var fields []Field
	var err error
	view := func(txn localtxn.Txn) {
		h := must(Open(txn, HashKind, testKey))
		runs++
		write(numbered(0, 200, 100+runs))
		fields, err = h.All(true)
		txn.Fail(err)
		err = txn.Step()
	}
	if node.TryView(view); err != localtxn.ErrWouldBlock {
		t.Errorf("without waiting: %v", err)
	}
	must(0, node.View(view))
	if err != nil || runs != 3 || len(fields) != 200 || len(fields[0].Value) != 102 {
		t.Errorf("%d fields after %d runs, %v", len(fields), runs, err)
	}
}
