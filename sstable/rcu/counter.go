package rcu

import (
	"sync/atomic"
	"unsafe"
)

const (
	cellBits  = 6
	cellCount = 1 << cellBits
)

// Counter is a sharded counter that many goroutines can update without contending for a cache line.
// The zero value is ready to use.
type Counter struct{ cells [cellCount]Cell }

// Add adds n, which may be negative. One goroutine may subtract what another has added.
func (c *Counter) Add(n int64) { c.cells[choose()].n.Add(n) }

// Sum returns the total, which is exact if there are no concurrent updates. If concurrent updates
// only subtract, the result is at least the final value, so a result of 0 is reliable.
func (c *Counter) Sum() (sum int64) {
	for i := range c.cells {
		sum += c.cells[i].n.Load()
	}
	return sum
}

// Cell is one shard of a Counter.
type Cell struct {
	_ [56]byte // prevents false sharing with the preceding data
	n atomic.Int64
}

// choose selects a cell by hashing the goroutine's stack address. A goroutine thus usually gets the
// same cell, whose cache line stays on its core. A deep stack maps to several cells, and goroutines
// may collide. A random cell would have been used last by another core half of the time, which
// doubles the time of a Get for a missing key if the cores share no cache.
func choose() uint64 {
	const minStackBits = 11
	var here byte
	stack := uint64(uintptr(unsafe.Pointer(&here)) >> minStackBits)
	return stack * 0x9e3779b97f4a7c15 >> (64 - cellBits)
}
