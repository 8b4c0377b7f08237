package frontend_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/wire"
)

// link is a transport whose writes pass through onWrite, if that is set.
type link struct {
	send    func(ctx context.Context, req, dst []byte) ([]byte, error)
	onWrite func(ctx context.Context, deliver func() ([]byte, error)) ([]byte, error)
	pages   atomic.Int64
}

var errLost = errors.New("the connection was lost")

func (l *link) Close() error { return nil }

func (l *link) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	op, err := wire.DecodeOp(req)
	if op.Kind == wire.KindPage {
		l.pages.Add(1)
	}
	if err != nil || !op.Changes() || l.onWrite == nil {
		return l.send(ctx, req, dst)
	}
	req = bytes.Clone(req)
	return l.onWrite(ctx, func() ([]byte, error) { return l.send(context.Background(), req, nil) })
}

// eachClient runs a test against a standalone node and a cluster, in simulated time.
func eachClient(t *testing.T, test func(t *testing.T, c *client.ClusterClient, l *link, o frontend.Options)) {
	storetest.EachStoreWithFakeTime(t, func(t *testing.T, o frontend.Options) {
		l := &link{send: cluster.LocalCaller{Cluster: o.Cluster}.Call}
		if o.Node != nil {
			l.send = o.Node.Call
		}
		c := client.NewClusterClient([]string{"here"}, func(string) (client.Caller, error) { return l, nil }, nil)
		defer c.Close()
		test(t, c, l, o)
	})
}

func once(key string) client.WriteOptions { return client.WriteOptions{IdempotencyKey: key} }

func put(t *testing.T, s *client.ClusterClient, key []byte, value string) {
	t.Helper()
	if _, err := s.Put(t.Context(), key, []byte(value), client.WriteOptions{}); err != nil {
		t.Fatal(err)
	}
}

func expectValue(t *testing.T, s *client.ClusterClient, key []byte, want string) {
	t.Helper()
	if v, err := s.Get(t.Context(), key, client.ReadOptions{}); err != nil || string(slices.Concat(v.All...)) != want {
		t.Errorf("%.40q is %.40q, want %q: %v", key, v.All, want, err)
	}
}

func TestRepetitionReturnsTheFirstResultAndChangesNothing(t *testing.T) {
	eachClient(t, func(t *testing.T, c *client.ClusterClient, _ *link, o frontend.Options) {
		ctx, value, long := t.Context(), []byte("v"), strings.Repeat("k", wire.MaxObjectKeyBytes-10)
		for _, name := range []string{"k", "{t}k", "{", "{}k", "}{k", long, long + "{t}"} {
			key := []byte("atomic/" + name)
			for i, r := range []struct {
				before string
				want   error
				do     func(o client.WriteOptions) (any, error)
			}{
				{"1", nil, func(o client.WriteOptions) (any, error) { return c.Put(ctx, key, value, o) }},
				{"1", nil, func(o client.WriteOptions) (any, error) { return c.Delete(ctx, key, o) }},
				{"1", nil, func(o client.WriteOptions) (any, error) { return c.Add(ctx, key, 2, o) }},
				{"x", client.ErrNoNumber, func(o client.WriteOptions) (any, error) { return c.Add(ctx, key, 2, o) }},
				{"1", client.ErrOverflow, func(o client.WriteOptions) (any, error) {
					return c.Add(ctx, key, math.MaxInt64, o)
				}},
				{"1", nil, func(o client.WriteOptions) (any, error) {
					return nil, c.DeleteIfWith(ctx, key, client.IfPresent, o)
				}},
				{"", client.ErrCondition, func(o client.WriteOptions) (any, error) {
					return c.PutIf(ctx, key, value, client.IfValue([]byte("-7")), o)
				}},
				{"1", nil, func(o client.WriteOptions) (any, error) {
					return c.Transact(ctx, client.Txn{Reads: [][]byte{key}, IdempotencyKey: o.IdempotencyKey,
						Writes: []client.TxnWrite{{Key: key, Value: value, TTL: time.Hour}}})
				}},
			} {
				put(t, c, key, r.before)
				first, firstErr := r.do(once(fmt.Sprint(i)))
				put(t, c, key, "-7")
				again, err := r.do(once(fmt.Sprint(i)))
				if !errors.Is(err, r.want) || !reflect.DeepEqual([]any{first, firstErr}, []any{again, err}) {
					t.Errorf("request %d on %.20q: first %+v, %v; then %+v, %v", i, key, first, firstErr, again, err)
				}
				if _, err := c.Add(ctx, key, 3, once(fmt.Sprint(i))); !errors.Is(err, client.ErrIdempotencyKeyReused) {
					t.Errorf("another request with the key of request %d: %v", i, err)
				}
				expectValue(t, c, key, "-7")
			}
		}
	})
}

func TestRepeatedTransactionReportsItsVersionsAfterItsValuesExpire(t *testing.T) {
	eachClient(t, func(t *testing.T, c *client.ClusterClient, _ *link, o frontend.Options) {
		txn := client.Txn{IdempotencyKey: "once", Writes: []client.TxnWrite{
			{Key: []byte("atomic/{t}b"), TTL: 1500 * time.Microsecond}, {Key: []byte("atomic/{t}a"), Delete: true},
			{Key: []byte("atomic/{t}c"), Expires: time.Now().Add(time.Second)}, {Key: []byte("atomic/{t}d")}}}
		first, firstErr := c.Transact(t.Context(), txn)
		time.Sleep(2 * time.Second)
		again, err := c.Transact(t.Context(), txn)
		if err := errors.Join(firstErr, err); err != nil {
			t.Fatal(err)
		}
		if o.Node != nil { // it keeps no tombstones
			again.Writes[1].Revision = first.Writes[1].Revision
		}
		if !reflect.DeepEqual(first, again) {
			t.Errorf("first %+v\n then %+v", first, again)
		}
	})
}

// The first commit loses its response, is lost itself, or arrives after the call has returned.
func TestClientRetriesAnUnknownOutcome(t *testing.T) {
	eachClient(t, func(t *testing.T, c *client.ClusterClient, l *link, o frontend.Options) {
		key := []byte("atomic/n")
		var delayed func() ([]byte, error)
		failOnce := func(fault func(ctx context.Context, deliver func() ([]byte, error))) {
			l.onWrite = func(ctx context.Context, deliver func() ([]byte, error)) ([]byte, error) {
				l.onWrite, delayed = nil, deliver
				fault(ctx, deliver)
				return nil, errLost
			}
		}
		for i, fault := range []func(context.Context, func() ([]byte, error)){
			func(_ context.Context, deliver func() ([]byte, error)) { _, _ = deliver() },
			func(context.Context, func() ([]byte, error)) {},
			func(ctx context.Context, _ func() ([]byte, error)) { <-ctx.Done() },
		} {
			failOnce(fault)
			if sum, err := c.Add(t.Context(), key, 1, once(fmt.Sprint(i))); sum != int64(i+1) || err != nil {
				t.Fatal(i, sum, err)
			}
			_, _ = delayed()
			expectValue(t, c, key, fmt.Sprint(i+1))
		}

		failOnce(func(context.Context, func() ([]byte, error)) {})
		if err := c.DeleteIfWith(t.Context(), key, client.IfValue([]byte("9")), once("d")); !errors.Is(err,
			client.ErrCondition) {
			t.Fatal(err)
		}
		put(t, c, key, "9")
		_, _ = delayed()
		expectValue(t, c, key, "9") // the caller was told that nothing was written

		failOnce(func(context.Context, func() ([]byte, error)) {
			l.onWrite = func(context.Context, func() ([]byte, error)) ([]byte, error) {
				return wire.AppendOpError(nil, wire.ErrClock), nil
			}
		})
		if _, err := c.Add(t.Context(), key, 1, once("refused")); !errors.Is(err, client.ErrInDoubt) {
			t.Errorf("the first attempt may still commit, but the error is: %v", err)
		}
	})
}

func TestConcurrentRepetitionsCountOnce(t *testing.T) {
	eachClient(t, func(t *testing.T, c *client.ClusterClient, _ *link, o frontend.Options) {
		const additions, repetitions = 40, 3
		key := []byte("atomic/n")
		var sums [additions][repetitions]int64
		var callers sync.WaitGroup
		for i := range additions * repetitions {
			callers.Go(func() {
				var err error
				sums[i%additions][i/additions], err = c.Add(t.Context(), key, 1, once(fmt.Sprint(i%additions)))
				if err != nil {
					t.Error(err)
				}
			})
		}
		callers.Wait()
		slices.SortFunc(sums[:], func(a, b [repetitions]int64) int { return int(a[0] - b[0]) })
		for i, got := range sums {
			if n := int64(i + 1); got != [repetitions]int64{n, n, n} {
				t.Fatalf("the results are %v", sums)
			}
		}
		expectValue(t, c, key, fmt.Sprint(additions))
	})
}

func TestAdditionKeepsTheExpiryOfItsCounter(t *testing.T) {
	eachClient(t, func(t *testing.T, c *client.ClusterClient, l *link, o frontend.Options) {
		key := []byte("atomic/n")
		_, firstErr := c.Add(t.Context(), key, 5, client.WriteOptions{TTL: time.Second, IdempotencyKey: "a"})
		second, secondErr := c.Add(t.Context(), key, 1, once("b"))
		l.onWrite = func(_ context.Context, deliver func() ([]byte, error)) ([]byte, error) {
			l.onWrite = nil
			time.Sleep(1100 * time.Millisecond) // the counter expires between the read and the commit
			return deliver()
		}
		third, err := c.Add(t.Context(), key, 1, once("c"))
		if err := errors.Join(firstErr, secondErr, err); err != nil || second != 6 || third != 1 {
			t.Error(second, third, err)
		}
	})
}

func TestRequestsThatCannotHaveAnIdempotencyKey(t *testing.T) {
	eachClient(t, func(t *testing.T, c *client.ClusterClient, _ *link, o frontend.Options) {
		ctx, key, large := t.Context(), []byte("atomic/{t}k"), strings.Repeat("v", 1<<20+1)
		expect := func(want error) func(any, error) {
			return func(_ any, err error) {
				t.Helper()
				if !errors.Is(err, want) || strings.Contains(err.Error(), `\x00`) {
					t.Errorf("got %v, want %v", err, want)
				}
			}
		}
		put(t, c, key, large)
		var batch client.Batch
		batch.Put([]byte("k"), []byte("v"))
		expect(client.ErrNotLinearizable)(c.Put(ctx, []byte("k"), []byte("v"), once("a")))
		expect(client.ErrNotLinearizable)(nil,
			c.PutAll(ctx, []client.Pair{{Key: []byte("k"), Value: []byte("v")}}, once("a"), nil))
		expect(client.ErrBadRequest)(c.Apply(ctx, &batch, once("a")))
		expect(client.ErrBadRequest)(c.Expire(ctx, key, once("a")))
		expect(client.ErrBadRequest)(c.DeleteRange(ctx, key, nil, once("a")))
		expect(client.ErrTxnTooLarge)(c.Transact(ctx, client.Txn{Reads: [][]byte{key}, IdempotencyKey: "a",
			Writes: []client.TxnWrite{{Key: key, Delete: true}}}))
		for range 2 { // a failure is recorded without the large value
			expect(client.ErrNoNumber)(c.Add(ctx, key, 1, once("b")))
			expect(client.ErrCondition)(c.PutIf(ctx, key, nil, client.IfAbsent, once("c")))
		}
		expectValue(t, c, []byte("k"), "")
		expectValue(t, c, key, large)
	})
}

func TestScansAndRangeDeletesOmitIdempotencyRecords(t *testing.T) {
	eachClient(t, func(t *testing.T, c *client.ClusterClient, l *link, o frontend.Options) {
		ctx, lower, upper := t.Context(), []byte("atomic/{t}"), []byte("atomic/{t}z")
		all := []string{"atomic/{t}a", "atomic/{t}b", "atomic/{t}c"}
		for i := range 300 {
			if _, err := c.Add(ctx, []byte(all[i%3]), 1, once(fmt.Sprint(i))); err != nil {
				t.Fatal(err)
			}
		}
		for _, isReverse := range []bool{false, true} {
			for limit := range 4 {
				var got []string
				l.pages.Store(0)
				err := c.Scan(ctx, lower, upper, limit, client.ReadOptions{Reverse: isReverse},
					func(key []byte, _ [][]byte) error { got = append(got, string(key)); return nil })
				if err != nil || !slices.Equal(got, all[:(limit+2)%3+1]) || l.pages.Load() > 6 {
					t.Errorf("limit %d: %q in %d pages, %v", limit, got, l.pages.Load(), err)
				}
			}
			slices.Reverse(all)
		}
		if o.Node != nil {
			var got []string
			err := client.NewClient(l, nil).ScanKeys(ctx, nil, nil, 2,
				func(key []byte) error { got = append(got, string(key)); return nil })
			if err != nil || !slices.Equal(got, all[:2]) {
				t.Errorf("%q, %v", got, err)
			}
		}
		if deleted, err := c.DeleteRange(ctx, lower, upper, client.WriteOptions{}); deleted != 3 || err != nil {
			t.Error(deleted, err)
		}
		if sum, err := c.Add(ctx, []byte(all[0]), 1, once("3")); sum != 2 || err != nil {
			t.Error(sum, err)
		}
		expectValue(t, c, []byte(all[0]), "")
	})
}
