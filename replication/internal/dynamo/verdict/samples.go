package verdict

import (
	"slices"
	"sync/atomic"
	"time"

	"kvd/replication/ring"
)

// Kind is a kind of work. Only response times of the same kind are compared.
type Kind uint8

const (
	Read Kind = iota
	Write
	Lead // a request to the leader of a partition
	kinds
)

func (k Kind) String() string {
	return [kinds]string{"reads", "writes", "linearizable requests"}[k]
}

const buckets = 36

// bounds holds the lowest response time of each bucket of a histogram: 0, and then from 0.25 ms to
// about 20 s in steps of 40%.
var bounds = func() (b [buckets + 1]time.Duration) {
	for i := range buckets {
		b[i+1] = max(b[i]*7/5, 250*time.Microsecond)
	}
	return b
}()

// Samples holds the response times of one node in the current window. It is safe for concurrent
// use: a sample that is lost at the end of a window does no harm.
type Samples [kinds]histogram

// Add records how long a request for a partition has taken, or has taken so far.
func (s *Samples) Add(k Kind, part ring.Partition, took time.Duration) {
	i, _ := slices.BinarySearch(bounds[1:buckets], took)
	s[k][i].count.Add(1)
	s[k][i].partitions.Or(1 << (part % 32))
}

// histogram counts the samples in each bucket. It also records roughly which partitions they belong
// to, with one bit for each partition number modulo 32; see minPartitions.
type histogram [buckets]struct{ count, partitions atomic.Uint32 }

// atLeast counts the samples that are certainly not below limit, and returns their partitions.
func (h *histogram) atLeast(limit time.Duration) (count int, partitions uint32) {
	for i := buckets - 1; i >= 0 && bounds[i] >= limit; i-- {
		count += int(h[i].count.Load())
		partitions |= h[i].partitions.Load()
	}
	return count, partitions
}

func (h *histogram) size() int {
	count, _ := h.atLeast(0)
	return count
}

// p95 returns the middle of the bucket with the 95th percentile, or 0 without samples.
func (h *histogram) p95() time.Duration {
	above := h.size() / 20
	for i := buckets - 1; i >= 0; i-- {
		above -= int(h[i].count.Load())
		if above < 0 {
			return (bounds[i] + bounds[i+1]) / 2
		}
	}
	return 0
}

func (h *histogram) reset() {
	for i := range h {
		h[i].count.Store(0)
		h[i].partitions.Store(0)
	}
}
