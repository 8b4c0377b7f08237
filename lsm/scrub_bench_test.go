package lsm

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
)

// BenchmarkGetBesideScrub reads at random from 256 MB on disk without a cache of blocks, while
// nothing is scrubbed; at the pace of 1 TB in 7 days; at 20 times that; as fast as the background
// goes. The figures to compare are the percentiles. On two cores, the median of three runs each:
//
//	        p50       p99     p99.9
//	off    3.1 us    5.1 us    48 us
//	1TB    2.9 us    5.1 us    40 us   at 1.7 MB/s
//	20TB   3.1 us    5.7 us    63 us   at 32 MB/s
//	flat   3.5 us   32   us    64 us   at 79 MB/s
func BenchmarkGetBesideScrub(b *testing.B) {
	pairs, valueBytes := testform.Size(8<<10, 256<<10, 256<<10), 1000
	dir := b.TempDir()
	o := Options{CacheBytes: -1, ScrubPeriod: -1}
	db := mustOpen(b, dir, o)
	r := rand.New(rand.NewPCG(1, 2))
	value := make([]byte, valueBytes)
	key := func(i int) []byte { return fmt.Appendf(nil, "key%08d", i) }
	for i := range pairs {
		for j := 0; j < len(value); j += 2 {
			value[j] = byte(r.Uint32())
		}
		if err := db.Put(key(i), value, NoSync); err != nil {
			b.Fatal(err)
		}
	}
	if err := db.Compact(b.Context(), nil, nil); err != nil {
		b.Fatal(err)
	}
	bytes := db.Metrics().Scrub.BytesTotal
	mustClose(b, db)
	const week = 7 * 24 * time.Hour
	pace := float64(1<<40) / week.Seconds() // bytes per second
	for _, c := range []struct {
		name  string
		times float64
	}{{"off", 0}, {"1TB", 1}, {"20TB", 20}, {"flat", 1e9}} {
		b.Run(c.name, func(b *testing.B) {
			o.ScrubPeriod = -1
			if c.times > 0 {
				o.ScrubPeriod = time.Duration(float64(bytes) / (pace * c.times) * float64(time.Second))
			}
			db := mustOpen(b, dir, o)
			defer mustClose(b, db)
			took := make([]time.Duration, 0, b.N)
			before := db.Metrics().Scrub.Bytes
			for b.Loop() {
				k := key(r.IntN(pairs))
				began := time.Now()
				if _, err := db.GetTo(value[:0], k); err != nil {
					b.Fatal(err)
				}
				took = append(took, time.Since(began))
			}
			scrubbed := float64(db.Metrics().Scrub.Bytes - before)
			slices.Sort(took)
			for _, p := range []float64{50, 99, 99.9} {
				at := took[int(float64(len(took)-1)*p/100)]
				b.ReportMetric(float64(at.Nanoseconds())/1e3, fmt.Sprintf("p%v-us", p))
			}
			if c.times > 0 {
				b.ReportMetric(scrubbed/b.Elapsed().Seconds()/1e6, "scrub-MB/s")
			}
		})
	}
}
