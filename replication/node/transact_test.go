package node_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// transactor runs transactions on two keys with different tags, in two linearizable buckets.
type transactor struct {
	*converter
	c    *client.ClusterClient
	a, b []byte
}

func newTransactor(t *testing.T) *transactor {
	x := &transactor{converter: &converter{t: t, rng: rand.New(rand.NewPCG(1, 1)), disk: vfs.NewMem()},
		a: []byte("atomic/a"), b: []byte("pay/b")}
	x.open()
	x.connect()
	t.Cleanup(func() { _ = x.db.Close() })
	rule := ring.Change{Do: ring.Bucket, Bucket: "pay", Rule: "linearizable"}
	if err := x.node.Store().SetRule(t.Context(), rule, false, func() int64 { return 0 }); err != nil {
		t.Fatal(err)
	}
	return x
}

func (x *transactor) connect() {
	c := client.NewClusterClient([]string{"here"}, func(string) (client.Caller, error) {
		return &testnode.Direct{Node: x.node}, nil
	}, nil)
	x.t.Cleanup(func() { _ = c.Close() })
	x.c = c
}

func (x *transactor) do(txn client.Txn) client.TxnResult {
	x.t.Helper()
	r, err := x.c.Transact(x.t.Context(), txn)
	if err != nil {
		x.t.Fatal(err)
	}
	return r
}

func (x *transactor) both() []client.KeyState {
	return x.do(client.Txn{Reads: [][]byte{x.a, x.b}}).Reads
}

func (x *transactor) puts(a, b any) []client.TxnWrite {
	return []client.TxnWrite{{Key: x.a, Value: fmt.Append(nil, a)}, {Key: x.b, Value: fmt.Append(nil, b)}}
}

func TestStandaloneTransactionChecks(t *testing.T) {
	x := newTransactor(t)
	x.do(client.Txn{Writes: x.puts("", "")[:1]})
	before := x.both()
	if before[0].Value == nil || before[1].Value != nil {
		t.Fatalf("an empty value and an absent key: %+v", before)
	}
	met := []client.Check{{Key: x.a, If: client.IfPresent}, {Key: x.b, If: client.IfAbsent},
		{Key: x.a, If: client.IfValue(nil)}, {Key: x.a, If: client.IfVersion(before[0].Version)},
		{Key: x.b, If: client.IfVersion(0)}, {Key: x.b, If: client.IfRevision(before[1].Revision)}}
	txn := client.Txn{Reads: [][]byte{x.a, x.b}, Writes: x.puts(1, 2)}
	for _, unmet := range []client.Check{{Key: x.a, If: client.IfAbsent}, {Key: x.b, If: client.IfPresent},
		{Key: x.b, If: client.IfValue(nil)}, {Key: x.a, If: client.IfVersion(0)},
		{Key: x.b, If: client.IfRevision(before[1].Revision + 1)}} {
		txn.Checks = append(met, unmet, unmet)
		_, err := x.c.Transact(t.Context(), txn)
		e, ok := errors.AsType[*client.CheckError](err)
		if !ok || e.Index != len(met) || !reflect.DeepEqual(e.Reads, before) || !reflect.DeepEqual(x.both(), before) {
			t.Errorf("%+v: %v", unmet, err)
		}
	}
	txn.Checks = met
	r := x.do(txn)
	for i, after := range x.both() {
		if !reflect.DeepEqual(r.Reads[i], before[i]) || string(after.Value) != strconv.Itoa(i+1) ||
			after.Version != r.Writes[i].Version || after.Version <= before[0].Version {
			t.Errorf("%+v after %+v", after, r)
		}
	}
}

func TestStandaloneTransactionDeletesAndExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		x := newTransactor(t)
		before := x.both()
		r := x.do(client.Txn{Writes: []client.TxnWrite{{Key: x.a, Value: x.a, TTL: time.Minute},
			{Key: x.b, Delete: true}}})
		after := x.both()
		if after[1].Revision == before[1].Revision || after[1].Revision != r.Writes[1].Revision {
			t.Errorf("the delete of an absent key: %+v, %+v, %+v", before[1], r.Writes[1], after[1])
		}
		if want := r.Time.Add(time.Minute); !after[0].Expires.Equal(want) || !r.Writes[0].Expires.Equal(want) {
			t.Errorf("%+v and %+v do not expire at %v", r.Writes[0], after[0], want)
		}
		time.Sleep(time.Minute)
		x.do(client.Txn{Checks: []client.Check{{Key: x.a, If: client.IfAbsent}}})
	})
}

func TestRefusedStandaloneTransactionChangesNothing(t *testing.T) {
	x := newTransactor(t)
	large := []byte("atomic/large")
	x.do(client.Txn{Writes: []client.TxnWrite{{Key: large, Value: make([]byte, 1<<20)}}})
	before, remove := x.both(), client.TxnWrite{Key: x.b, Delete: true}
	for want, txn := range map[error]client.Txn{
		wire.ErrNotLinearizable: {Writes: []client.TxnWrite{remove, {Key: []byte("plain")}}},
		wire.ErrBadRequest:      {Writes: []client.TxnWrite{remove, {Key: x.a, Expires: time.Unix(1, 0)}}},
		wire.ErrFuture: {Checks: []client.Check{{Key: x.a, If: client.IfVersion(1 << 62)}},
			Writes: x.puts(1, 2)},
		wire.ErrTxnTooLarge: {Reads: [][]byte{large, large, large, large, large, large, large, large, large},
			Writes: x.puts(1, 2)},
	} {
		if _, err := x.c.Transact(t.Context(), txn); !errors.Is(err, want) || !reflect.DeepEqual(x.both(), before) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}

func TestChecksOfLargeValuesDoNotStallAStandaloneNode(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("reads 256 MiB")
	}
	x := newTransactor(t)
	x.do(client.Txn{Writes: []client.TxnWrite{{Key: x.a, Value: make([]byte, 1<<20)}}})
	checks := slices.Repeat([]client.Check{{Key: x.a, If: client.IfPresent}}, 257)
	if _, err := x.c.Transact(t.Context(), client.Txn{Checks: checks}); !errors.Is(err, wire.ErrTxnTooLarge) {
		t.Errorf("got %v, want %v", err, wire.ErrTxnTooLarge)
	}
}

func TestStandaloneTransfersKeepTheirTotal(t *testing.T) {
	x := newTransactor(t)
	x.do(client.Txn{Writes: x.puts(100, 0)})
	var clients sync.WaitGroup
	for range 4 {
		clients.Go(func() {
			for done := 0; done < 10; {
				have := x.both()
				a, _ := strconv.Atoi(string(have[0].Value))
				b, _ := strconv.Atoi(string(have[1].Value))
				_, err := x.c.Transact(t.Context(), client.Txn{Writes: x.puts(a-1, b+1),
					Checks: []client.Check{{Key: x.b, If: client.IfVersion(have[1].Version)}}})
				if a+b != 100 || err != nil && !errors.Is(err, wire.ErrCondition) {
					t.Errorf("%d + %d, %v", a, b, err)
					return
				} else if err == nil {
					done++
				}
			}
		})
	}
	clients.Wait()
	x.cutPower()
	x.connect()
	if have := x.both(); string(have[0].Value) != "60" || string(have[1].Value) != "40" {
		t.Errorf("after 40 transfers and a power failure: %s and %s", have[0].Value, have[1].Value)
	}
}

func TestTransactionDuringAConversionUpdatesTheCopies(t *testing.T) {
	x := newTransactor(t)
	x.do(client.Txn{Writes: x.puts(1, 2)})
	if err := x.node.Store().StartConversion(t.Context(), "n1", nil); err != nil {
		t.Fatal(err)
	}
	if _, err := x.node.Store().ConvertPage(t.Context()); err != nil || len(x.copies()) != 2 {
		t.Fatal(x.copies(), err)
	}
	_, err := x.c.Transact(t.Context(), client.Txn{Writes: []client.TxnWrite{{Key: x.a, Delete: true},
		{Key: x.b, Value: make([]byte, wire.MaxObjectValueBytes+1)}}})
	if _, ok := errors.AsType[*client.ValueSizeError](err); !ok || len(x.copies()) != 2 {
		t.Errorf("a value that is too large for a cluster: %v, %v", err, x.copies())
	}
	x.do(client.Txn{Writes: []client.TxnWrite{{Key: x.a, Delete: true}, {Key: x.b, Value: []byte("3")}}})
	if got := fmt.Sprint(x.copies()); got != "map[pay/b:3]" {
		t.Errorf("the copies are %s", got)
	}
}
