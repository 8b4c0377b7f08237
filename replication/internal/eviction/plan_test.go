package eviction

import (
	"math"
	"math/rand/v2"
	"testing"

	"kvd/lsm"
)

func TestShareForSize(t *testing.T) {
	for _, c := range []struct {
		bytes, pinned int64
		want          float64
	}{{0, 0, 0}, {900, 0, 0}, {1000, 0, 0.2}, {1600, 0, 0.5}, {1000, 600, 0.5}, {1000, 900, 1}, {2000, 2000, 1}} {
		if got := shareForSize(c.bytes, c.pinned, 1000); math.Abs(got-c.want) > 1e-9 {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}

// Writers are delayed only while a pass is due, and a pass makes room unless it evicts everything.
func TestPassForTheDiskEndsItsCause(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	size := func() int64 { return random.Int64N(1 << (20 + random.IntN(20))) }
	for range 10_000 {
		d := lsm.DiskMetrics{CapacityBytes: 1 << 42, AvailableBytes: size(), ReserveBytes: size() + 1000}
		cache := size()
		if !isDiskLow(d, cache) {
			if isDiskCritical(d) {
				t.Fatalf("writers wait without a pass: %+v", d)
			}
			continue
		}
		share := shareForDisk(d, cache, cache)
		freed := int64(share * float64(cache))
		if d.AvailableBytes += freed; share < 0 || share > 1 || share < 1 && cache > 0 && isDiskLow(d, cache-freed) {
			t.Fatalf("evicting %v of %d bytes leaves %+v", share, cache, d)
		}
	}
	if unknown := (lsm.DiskMetrics{AvailableBytes: -1}); isDiskLow(unknown, 1<<30) || isDiskCritical(unknown) {
		t.Error("a disk of unknown size is low")
	}
	if share := shareForDisk(lsm.DiskMetrics{AvailableBytes: 100, ReserveBytes: 50}, 900, 500); share != 0 {
		t.Errorf("%v is evicted although a compaction suffices", share)
	}
}

// A share of 0 let the pass end without the problem tooFewKeys, so all members kept delaying writers.
func TestFullDiskWithTinyCacheDoesNotAwaitEviction(t *testing.T) {
	full := lsm.DiskMetrics{CapacityBytes: 1 << 30, ReserveBytes: 1 << 26, IsFull: true}
	for _, cacheBytes := range []int64{0, 4096} {
		if share := shareForDisk(full, cacheBytes, 0); share != 1 {
			t.Errorf("a cache of %d bytes loses the share %v", cacheBytes, share)
		}
	}
}

func TestNearlyFullDiskKeepsACacheThatIsMostlyGarbage(t *testing.T) {
	d := lsm.DiskMetrics{CapacityBytes: 1 << 30, ReserveBytes: 1 << 26, AvailableBytes: 1 << 25}
	if share := shareForDisk(d, 1<<26, 1<<20); share != 0 {
		t.Errorf("%v is evicted although a compaction suffices", share)
	}
}
