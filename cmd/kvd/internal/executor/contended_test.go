package executor

import (
	"context"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/access"
	"kvd/replication/client"
)

// remoteIncrement is the encoding of a command that has no arguments and no reply.
type remoteIncrement struct{}

func (remoteIncrement) AppendRequest(dst []byte) []byte { return append(dst, frontend.Redis) }
func (remoteIncrement) SetResult([]byte) error          { return nil }

// Each script takes longer than one hold lasts, and meanwhile another client increments its key all the time.
func TestScriptsOnAHotKeySucceed(t *testing.T) {
	for name, declared := range map[string][][]byte{"declared key": {key("n")}, "no declared key": nil} {
		t.Run(name, func(t *testing.T) {
			storetest.EachStoreWithFakeTime(t, func(t *testing.T, o frontend.Options) {
				testScriptsOnAHotKey(t, o, declared)
			})
		})
	}
}

func testScriptsOnAHotKey(t *testing.T, o frontend.Options, declared [][]byte) {
	if o.Cluster == nil {
		t.Skip("a standalone node has a lock instead of holds")
	}
	script := func(t frontend.Txn) error {
		n, _ := strconv.Atoi(string(t.Get(key("n")).Value))
		time.Sleep(250 * time.Millisecond)
		t.Put(key("n"), []byte(strconv.Itoa(n+1)), 0)
		return nil
	}
	Lead(o, map[byte]frontend.Decoder{frontend.Redis: func([]byte, *access.Guard) (frontend.Job, error) {
		return frontend.Job{Do: script, Result: func() []byte { return nil }}, nil
	}})
	add := func(by int64) int64 {
		sum, err := o.Store.Add(context.Background(), key("n"), by, client.WriteOptions{})
		if err != nil {
			t.Error(err)
		}
		return sum
	}
	add(1)
	const scripts = 6
	var finished atomic.Int32
	want := int64(1 + scripts)
	frontend.Concurrently(1+scripts, func(i int) {
		for ; i == scripts && finished.Load() < scripts; time.Sleep(10 * time.Millisecond) {
			add(1)
			want++
		}
		if i == scripts {
			return
		}
		defer finished.Add(1)
		err := New(&o).execute(t.Context(), &frontend.Command{Options: frontend.TxnOptions{IsScript: true},
			Keys: declared, Do: script, Remote: remoteIncrement{}})
		if err != nil {
			t.Error(err)
		}
	})
	if got := add(0); got != want {
		t.Errorf("the counter is %d, want %d", got, want)
	}
}

func TestRenewedHoldDefersAWriteForHalfASecond(t *testing.T) {
	storetest.EachStoreWithFakeTime(t, func(t *testing.T, o frontend.Options) {
		if o.Cluster == nil {
			t.Skip("a standalone node ignores holds")
		}
		if _, err := o.Store.Transact(t.Context(), client.Txn{Reads: [][]byte{key("n")}, Hold: true}); err != nil {
			t.Fatal(err)
		}
		renewal := renewHolds(t.Context(), o.Store)
		defer renewal.stop()
		renewal.add([]*entry{{key: key("n")}})
		began := time.Now()
		_, err := o.Store.Add(t.Context(), key("n"), 1, client.WriteOptions{})
		if waited := time.Since(began); err != nil || waited < 450*time.Millisecond || waited > 550*time.Millisecond {
			t.Errorf("the write has waited for %v: %v", waited, err)
		}
	})
}

// stalledStore counts the transactions that it has received, and responds when resume is closed.
type stalledStore struct {
	frontend.Store
	received atomic.Int64
	resume   chan struct{}
}

func (s *stalledStore) Transact(context.Context, client.Txn) (client.TxnResult, error) {
	s.received.Add(1)
	<-s.resume
	return client.TxnResult{}, nil
}

func TestRenewalsDoNotAccumulateAtASlowLeader(t *testing.T) {
	for keys, want := range map[int]int64{1: maxRenewals, maxRenewedKeys / 4: 4, 10_000: 1} {
		synctest.Test(t, func(t *testing.T) {
			store := &stalledStore{resume: make(chan struct{})}
			renewal := renewHolds(t.Context(), store)
			defer renewal.stop()
			renewal.add(slices.Repeat([]*entry{{key: key("n")}}, keys))
			time.Sleep(5 * time.Second)
			if got := store.received.Load(); got != want {
				t.Errorf("%d renewals of %d keys are in flight, want %d", got, keys, want)
			}
			close(store.resume)
			time.Sleep(2 * renewInterval)
			if store.received.Load() <= want {
				t.Errorf("the renewals of %d keys have not resumed", keys)
			}
		})
	}
}
