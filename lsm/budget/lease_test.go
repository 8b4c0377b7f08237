package budget

import (
	"errors"
	"math/rand/v2"
	"sync"
	"testing"
)

func TestLeaseCoversWhatItHoldsAndReturnsIt(t *testing.T) {
	m := NewMemory(1 << 20)
	l, random := m.NewAccount(nil).NewLease(), rand.New(rand.NewPCG(1, 2))
	var held []int
	total := 0
	for range 10_000 {
		if n := random.IntN(100 << 10); random.IntN(2) == 0 && l.TryAdd(n) {
			held, total = append(held, n), total+n
		} else if len(held) > 0 {
			l.Remove(held[0])
			held, total = held[1:], total-held[0]
		}
		used := int(m.Metrics().UsedBytes)
		if used+FreeBytes < total || used > total+2*maxSlackBytes || used > 1<<20 || total == 0 && used > 0 {
			t.Fatalf("%d bytes are reserved for %d", used, total)
		}
	}
	l.Release()
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			for n := range 1000 {
				l.Add(100 * n)
				l.Remove(100 * n)
			}
		})
	}
	if wg.Wait(); m.Metrics().UsedBytes != 0 {
		t.Errorf("%d bytes remain", m.Metrics().UsedBytes)
	}
}

func TestRefusalTellsWhetherARetryCanSucceed(t *testing.T) {
	m := NewMemory(8 << 20)
	l := m.NewAccount(nil).NewLease()
	l.Add(2 << 20)
	m.NewAccount(nil).Charge(3 << 20)
	for n, isTooLarge := range map[int]bool{2 << 20: false, 4 << 20: true} {
		if l.TryAdd(n) {
			t.Fatalf("%d bytes fit", n)
		}
		if err := l.Refusal(n); !errors.Is(err, ErrExhausted) || errors.Is(err, ErrTooLarge) != isTooLarge {
			t.Errorf("%d bytes: %v", n, err)
		}
	}
}

func TestGrowingRequestIsTooLargeBesideIdleConnections(t *testing.T) {
	m := NewMemory(8 << 20)
	m.NewPriorityAccount().Charge(512 << 10)
	l := m.NewAccount(nil).NewLease()
	for l.TryAdd(1000) {
	}
	if err := l.Refusal(1000); !errors.Is(err, ErrTooLarge) {
		t.Error(err)
	}
}
