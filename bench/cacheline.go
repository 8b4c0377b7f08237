package bench

import (
	"math/bits"
	"math/rand/v2"
)

// paddingBytes is the size of two cache lines, because CPUs prefetch lines in pairs.
const paddingBytes = 128

// NewRand returns a generator that is padded to avoid false sharing. With adjacent generators on
// different cores, a 60 ns read took twice as long.
func NewRand(seed, salt uint64) *rand.Rand {
	g := new(struct {
		_ [paddingBytes]byte
		rand.PCG
		_ [paddingBytes]byte
	})
	g.Seed(seed, salt)
	return rand.New(&g.PCG)
}

// NewBuffer returns an empty slice with a capacity of at least size that shares no cache line with
// other data. The capacity is a power of two, which the allocator aligns.
func NewBuffer(size int) []byte {
	return make([]byte, 0, max(paddingBytes, 1<<bits.Len(uint(size))))
}
