package sequence

import (
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"

	"kvd/sstable"
)

// Commits take their sequence numbers in order and finish in any order. The visible commits are
// always a prefix, and a commit returns once it is in that prefix.
func TestPublishOrder(t *testing.T) {
	for seed := range uint64(20) {
		r := rand.New(rand.NewPCG(seed, 1))
		start := sstable.Seq(r.Uint64N(1000))
		var p Publisher
		p.Init(start)
		const writers, each = 8, 100
		var mu sync.Mutex // the commit lock
		next := start
		done := make([]atomic.Bool, writers*each*3) // finished inserts, by sequence number
		var wg sync.WaitGroup
		for range writers {
			spins := rand.New(rand.NewPCG(seed, r.Uint64()))
			wg.Go(func() {
				for range each {
					n := sstable.Seq(1 + spins.IntN(3))
					mu.Lock()
					first, last := next+1, next+n
					next = last
					mu.Unlock()
					for range spins.IntN(4) * spins.IntN(100) {
						runtime.Gosched()
					}
					for s := first; s <= last; s++ {
						done[s-start-1].Store(true)
					}
					p.Publish(first, last)
					if p.Seq() < last {
						t.Errorf("seed %d: %d is not visible, only %d", seed, last, p.Seq())
					}
				}
			})
		}
		var reader sync.WaitGroup
		var stop atomic.Bool
		reader.Go(func() {
			for at := start; !stop.Load(); runtime.Gosched() {
				for seq := p.Seq(); at < seq; at++ {
					if !done[at-start].Load() {
						t.Errorf("seed %d: %d is visible and not finished", seed, at+1)
						return
					}
				}
			}
		})
		wg.Wait()
		p.Wait(next)
		stop.Store(true)
		reader.Wait()
		if p.Seq() != next || len(p.parked) != 0 || p.waiting.Load() != 0 {
			t.Errorf("seed %d: %d is visible of %d, %d parked", seed, p.Seq(), next, len(p.parked))
		}
	}
}
