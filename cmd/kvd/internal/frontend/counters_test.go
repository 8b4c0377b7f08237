package frontend_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"reflect"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

// eachLayout runs a test on three keys with one hash tag, and on three in different partitions.
func eachLayout(t *testing.T, test func(t *testing.T, c *client.ClusterClient, l *link, a, b, z []byte)) {
	for _, prefix := range []string{"atomic/{t}", "atomic/"} {
		t.Run(prefix[6:], func(t *testing.T) {
			eachClient(t, func(t *testing.T, c *client.ClusterClient, l *link, _ frontend.Options) {
				test(t, c, l, []byte(prefix+"a"), []byte(prefix+"b"), []byte(prefix+"z"))
			})
		})
	}
}

func add(key []byte, by int64) client.TxnWrite { return client.TxnWrite{Key: key, Add: true, By: by} }

func transfer(from, to []byte, amount int64) client.Txn {
	return client.Txn{Checks: []client.Check{{Key: from, If: client.IfAtLeast(amount)}},
		Writes: []client.TxnWrite{add(to, amount), add(from, -amount)}}
}

func TestConcurrentTransfersStayWithinTheirBound(t *testing.T) {
	eachLayout(t, func(t *testing.T, c *client.ClusterClient, _ *link, a, b, _ []byte) {
		put(t, c, a, "20")
		var sums sync.Map
		var buyers sync.WaitGroup
		var refused atomic.Int64
		for i := range 16 {
			buyers.Go(func() {
				txn := transfer(a, b, 3)
				if i%2 == 0 {
					txn.IdempotencyKey = fmt.Sprint(i)
				}
				r, err := c.Transact(t.Context(), txn)
				if errors.Is(err, client.ErrCondition) {
					refused.Add(1)
				} else if err != nil {
					t.Error(err)
				} else if _, isRepeated := sums.Swap(string(r.Writes[1].Value), i); isRepeated {
					t.Errorf("two transfers have left %s", r.Writes[1].Value)
				}
			})
		}
		buyers.Wait()
		expectValue(t, c, a, "2")
		expectValue(t, c, b, "18")
		if refused.Load() != 10 {
			t.Errorf("%d transfers were refused", refused.Load())
		}
	})
}

func TestBounds(t *testing.T) {
	eachLayout(t, func(t *testing.T, c *client.ClusterClient, _ *link, a, b, _ []byte) {
		for _, test := range []struct {
			value string // "" for none
			when  client.Condition
			want  error
		}{
			{"", client.IfAtLeast(0), nil},
			{"", client.IfAtLeast(1), client.ErrCondition},
			{"", client.IfAtMost(-1), client.ErrCondition},
			{"-5", client.IfAtMost(-5), nil},
			{"-5", client.IfAtMost(-6), client.ErrCondition},
			{"-5", client.IfAtLeast(math.MinInt64), nil},
			{"+07", client.IfAtLeast(7), nil},
			{"x", client.IfAtLeast(math.MinInt64), client.ErrCondition},
			{"9223372036854775808", client.IfAtMost(math.MaxInt64), client.ErrCondition},
		} {
			if test.value != "" {
				put(t, c, a, test.value)
			}
			checks := []client.Check{{Key: a, If: test.when}}
			_, read := c.Transact(t.Context(), client.Txn{Checks: checks, Reads: [][]byte{b}})
			_, write := c.Transact(t.Context(), client.Txn{Checks: checks, Writes: []client.TxnWrite{{Key: b}}})
			single := c.DeleteIf(t.Context(), a, test.when)
			if !errors.Is(read, test.want) || !errors.Is(write, test.want) || !errors.Is(single, test.want) {
				t.Errorf("%+v: %v; %v; %v", test, read, write, single)
			}
		}
	})
}

func TestRefusedAdditionWritesNothing(t *testing.T) {
	eachLayout(t, func(t *testing.T, c *client.ClusterClient, _ *link, a, b, _ []byte) {
		put(t, c, b, "1")
		for i, test := range []struct {
			value string
			write client.TxnWrite
			want  error
		}{
			{"x", add(a, 1), client.ErrNoNumber},
			{"", add(a, 0), client.ErrNoNumber},
			{"1", add(a, math.MaxInt64), client.ErrOverflow},
			{"-2", add(a, math.MinInt64+1), client.ErrOverflow},
			{"1", client.TxnWrite{Key: a, By: 1}, client.ErrBadRequest},
			{"1", client.TxnWrite{Key: a, Add: true, Delete: true}, client.ErrBadRequest},
			{"1", client.TxnWrite{Key: a, Add: true, Value: a}, client.ErrBadRequest},
		} {
			for j, writes := range [][]client.TxnWrite{{test.write}, {test.write, add(b, 1)}, {add(b, 1), test.write}} {
				put(t, c, a, test.value)
				txn := client.Txn{Writes: writes}
				_, plain := c.Transact(t.Context(), txn)
				txn.IdempotencyKey = fmt.Sprint(i, j)
				_, first := c.Transact(t.Context(), txn)
				expectValue(t, c, a, test.value)
				put(t, c, a, "0") // the refusal is the outcome all the same
				_, again := c.Transact(t.Context(), txn)
				if !errors.Is(plain, test.want) || !errors.Is(first, test.want) || !errors.Is(again, test.want) {
					t.Errorf("%d, %d: %v; %v; %v", i, j, plain, first, again)
				}
				expectValue(t, c, b, "1")
			}
		}
	})
}

func TestRepeatedAdditionsReturnTheirSumsAndExpiryTimes(t *testing.T) {
	eachLayout(t, func(t *testing.T, c *client.ClusterClient, l *link, a, b, z []byte) {
		ctx := t.Context()
		if _, err := c.Add(ctx, z, -10, client.WriteOptions{TTL: time.Hour}); err != nil {
			t.Fatal(err)
		}
		txn := client.Txn{IdempotencyKey: "once", Writes: []client.TxnWrite{add(z, 3), {Key: b, Value: b},
			{Key: a, Add: true, By: math.MaxInt64, TTL: time.Minute}}}
		first, err := c.Transact(ctx, txn)
		if err != nil {
			t.Fatal(err)
		}
		got := ""
		for _, w := range first.Writes {
			got += fmt.Sprintf("%q %v; ", w.Value, max(time.Until(w.Expires), 0).Round(time.Minute))
		}
		if want := `"-7" 1h0m0s; "" 0s; "9223372036854775807" 1m0s; `; got != want {
			t.Errorf("got %s, want %s", got, want)
		}

		put(t, c, z, "100")
		if again, err := c.Transact(ctx, txn); err != nil || !reflect.DeepEqual(again, first) {
			t.Errorf("first %+v; then %+v, %v", first, again, err)
		}

		l.onWrite = func(_ context.Context, deliver func() ([]byte, error)) ([]byte, error) {
			l.onWrite = nil
			_, _ = deliver()
			return nil, errLost
		}
		r, err := c.Transact(ctx, client.Txn{IdempotencyKey: "lost", Writes: []client.TxnWrite{add(a, -7), add(z, 1)}})
		if err != nil || string(r.Writes[1].Value) != "101" {
			t.Errorf("after a lost response: %+v, %v", r, err)
		}
		expectValue(t, c, z, "101")
	})
}
