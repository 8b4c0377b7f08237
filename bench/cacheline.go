package bench

import (
	"math/bits"
	"math/rand/v2"
)

// paddingBytes is two cache lines: processors fetch them in pairs.
const paddingBytes = 128

// NewRand returns a generator that shares no cache line with another. Two that lie side by side
// made a read that takes 60 ns half as fast: each draw took the line away from the other core.
func NewRand(seed, salt uint64) *rand.Rand {
	g := new(struct {
		_ [paddingBytes]byte
		rand.PCG
		_ [paddingBytes]byte
	})
	g.Seed(seed, salt)
	return rand.New(&g.PCG)
}

// NewBuffer returns an empty slice with room for size bytes that shares no cache line with another:
// the allocator aligns what is a power of two large.
func NewBuffer(size int) []byte {
	return make([]byte, 0, max(paddingBytes, 1<<bits.Len(uint(size))))
}
