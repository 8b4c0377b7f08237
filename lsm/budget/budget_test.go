package budget

import (
	"errors"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

const mib = 1 << 20

// fill reserves steps of n bytes, each from a new account, until one is refused.
func fill(newAccount func() *Account, n int64) (total int64) {
	for newAccount().TryReserve(n) {
		total += n
	}
	return total
}

func TestEachPriorityLeavesMemoryForTheNext(t *testing.T) {
	m := NewMemory(64 * mib)
	client := func() *Account { return m.NewAccount(nil) }
	greedy, spare := client(), 0
	for greedy.TrySpare(mib) {
		spare++
	}
	large := fill(client, mib)
	small := fill(client, SmallBytes)
	priority := fill(m.NewPriorityAccount, mib)
	if spare != 32 || large != 16*mib || small != 8*mib || priority != 8*mib {
		t.Errorf("spare %d MiB, large %d, small %d, priority %d", spare, large/mib, small/mib, priority/mib)
	}
}

func TestOneUserCannotTakeTheBudget(t *testing.T) {
	m := NewMemory(64 * mib)
	of := func(user string) func() *Account {
		return func() *Account {
			a := m.NewAccount(nil)
			a.SetUser(user)
			return a
		}
	}
	only := of("greedy")()
	if !only.TryReserve(48 * mib) {
		t.Error("the only request of a user is limited to the user's share")
	}
	only.Close()
	if greedy, other := fill(of("greedy"), mib), fill(of("other"), mib); greedy != 32*mib || other != 16*mib {
		t.Errorf("the first user got %d MiB, and the second %d", greedy/mib, other/mib)
	}
}

func TestReserveWaitsBriefly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := NewMemory(64 * mib)
		holder, a := m.NewAccount(nil), m.NewAccount(nil)
		holder.TryReserve(40 * mib)
		began := time.Now()
		if err := a.Reserve(t.Context(), 49*mib); !errors.Is(err, ErrExhausted) ||
			!strings.Contains(err.Error(), "--memory") || time.Since(began) > 0 {
			t.Errorf("a request that can never fit: %v after %v", err, time.Since(began))
		}
		if err := a.Reserve(t.Context(), 10*mib); err != ErrExhausted || time.Since(began) != MaxWait {
			t.Errorf("%v after %v", err, time.Since(began))
		}
		time.AfterFunc(MaxWait/3, holder.Close)
		if err := a.Reserve(t.Context(), 10*mib); err != nil {
			t.Error(err)
		}
		if err := a.Reserve(t.Context(), 40*mib); err == nil || !strings.Contains(err.Error(), "--memory") {
			t.Errorf("a request that has outgrown the budget: %v", err)
		}
		if got, want := m.Metrics(), (Metrics{LimitBytes: 64 * mib, UsedBytes: 10 * mib, Refused: 3}); got != want {
			t.Errorf("%+v, want %+v", got, want)
		}
	})
}

func TestSmallerRequestsDoNotStarveALargeOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := NewMemory(64 * mib)
		holder := m.NewAccount(nil)
		holder.TryReserve(20 * mib)
		granted := make(chan error)
		go func() { granted <- m.NewAccount(nil).Reserve(t.Context(), 40*mib) }()
		synctest.Wait()
		if m.NewAccount(nil).TryReserve(mib) {
			t.Error("a later large request went first")
		}
		if !m.NewAccount(nil).TryReserve(SmallBytes) || !holder.TryReserve(mib) {
			t.Error("a small request, or one that has begun, had to wait")
		}
		holder.Close()
		if err := <-granted; err != nil {
			t.Error(err)
		}
	})
}

func TestOnlySlowClientsAreEvictedAndOnlyUnderPressure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := NewMemory(64 * mib)
		var slow *Account
		slow = m.NewAccount(func() { slow.Close() })
		busy := m.NewAccount(func() { t.Error("a client that waits for the node was evicted") })
		slow.TryReserve(24 * mib)
		busy.TryReserve(24 * mib)
		busy.AwaitClient().Resume()
		for range 60 { // the client reads a little every second
			wait := slow.AwaitClient()
			time.Sleep(time.Second)
			wait.Resume()
		}
		slow.AwaitClient()
		m.NewAccount(nil).TryReserve(64 * mib) // no eviction would make it fit
		if got := m.Metrics(); got.Evicted != 0 {
			t.Errorf("while nobody lacks memory: %+v", got)
		}
		if err := m.NewAccount(nil).Reserve(t.Context(), 8*mib); err != nil || m.Metrics().Evicted != 1 {
			t.Errorf("%v, %+v", err, m.Metrics())
		}
	})
}

func TestFastClientUnderSteadyLoadIsNotEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := NewMemory(mib)
		fast := m.NewAccount(func() { t.Error("evicted") })
		fast.TryReserve(SmallBytes)
		for range 1000 {
			wait := fast.AwaitClient()
			time.Sleep(20 * time.Millisecond)
			m.NewAccount(nil).TryReserve(mib / 4 * 3)
			wait.Resume()
			time.Sleep(80 * time.Millisecond)
		}
	})
}

func TestConcurrentAccountsStayWithinTheLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := NewMemory(16 * mib)
		var all sync.WaitGroup
		for seed := range uint64(50) {
			all.Go(func() {
				r := rand.New(rand.NewPCG(seed, 0))
				a := m.NewAccount(nil)
				defer a.Close()
				for range 100 {
					a.SetUser([]string{"", "a", "b"}[r.IntN(3)])
					n := int64(1) << r.IntN(23)
					if a.Reserve(t.Context(), n) != nil {
						continue
					}
					if used := m.Metrics().UsedBytes; used > m.Limit() {
						t.Errorf("%d bytes are in use", used)
					}
					time.Sleep(time.Duration(r.IntN(500)) * time.Millisecond)
					a.Release(n)
				}
			})
		}
		all.Wait()
		if got := m.Metrics(); got.UsedBytes != 0 || got.Waiting != 0 || len(m.byUser)+len(m.large) > 0 {
			t.Errorf("at the end: %+v, users %v, %d large accounts", got, m.byUser, len(m.large))
		}
	})
}

func TestRequestDoesNotWaitForItsOwnMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const mib = 1 << 20
		for _, c := range []struct {
			name                string
			others, held, bytes int64 // the account holds 60 MiB, of which the request knows held
			want                error
			wait                time.Duration
		}{
			{"beyond the level", 0, 60 * mib, 20 * mib, ErrTooLarge, 0},
			{"beyond it with the connection's memory", 0, 0, 20 * mib, ErrTooLarge, MaxWait / 8},
			{"beyond what an idle node leaves", mib, 60 * mib, 15 * mib, ErrTooLarge, MaxWait / 8},
			{"one of many in a pipeline", 10 * mib, 0, 6 * mib, ErrTooLarge, MaxWait},
			{"on a busy node", 14 * mib, 60 * mib, 10 * mib, ErrExhausted, MaxWait},
		} {
			m := NewMemory(100 * mib)
			m.NewAccount(nil).Charge(c.others)
			a := m.NewAccount(nil)
			a.Charge(60 * mib)
			began := time.Now()
			err := a.Extend(t.Context(), c.held, c.bytes)
			isRight := err != nil && errors.Is(err, ErrTooLarge) == (c.want == ErrTooLarge)
			if !isRight || time.Since(began) != c.wait {
				t.Errorf("%s: %v after %v", c.name, err, time.Since(began))
			}
		}
	})
}
