package frontendtest

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvprove/testform"
)

// withDistantReplicas runs a test on five nodes that are far apart.
func withDistantReplicas(t *testing.T, test func(t *testing.T, c *simCluster)) {
	testform.Slow(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t, 1, 5, noFaults)
		c.change(func() { c.net.Faults.Delay = distantRoundTrip / 2 })
		test(t, c)
	})
}

func expectRoundTrips(t *testing.T, limit int, work func()) {
	t.Helper()
	began := time.Now()
	work()
	if took := int(time.Since(began) / distantRoundTrip); took > limit {
		t.Errorf("it took %d round trips, want at most %d", took, limit)
	}
}

// A step that is slow first reads the versions of its keys. With a round trip for every few of them, it ran out of
// time, and the commands then ran one by one.
func TestBulkLoadToDistantReplicasSharesRoundTrips(t *testing.T) {
	withDistantReplicas(t, func(t *testing.T, c *simCluster) {
		expectRoundTrips(t, 250, func() { redisPipeline("SET # v", "+OK", 8000).run(t, c, 1) })
	})
}

func TestKeysOfAGatShareRoundTrips(t *testing.T) {
	withDistantReplicas(t, func(t *testing.T, c *simCluster) {
		c.process(0).dial(viaRedis).expectPipeline(t, series(100, "SET k# v => OK")...)
		conn := c.process(1).dial(viaMemcached)
		expectRoundTrips(t, 30, func() {
			conn.send("gat 100 " + strings.Join(series(100, "k#"), " ") + "\r\n")
			for want := range strings.SplitSeq(strings.Join(series(100, "VALUE k# 0 1;v;"), "")+"END", ";") {
				if got := conn.readLine(); got != want {
					t.Fatalf("got %q, want %q", got, want)
				}
			}
		})
		c.process(2).dial(viaRedis).expectPipeline(t, series(100, "TTL k# => 9")...) // from 90 to 99 seconds
	})
}

func TestPipelinedReadsOfSeveralKeysShareRoundTripsInAnyBucket(t *testing.T) {
	withDistantReplicas(t, func(t *testing.T, c *simCluster) {
		p := c.process(0)
		f := startFrontEnds(t, frontend.Options{Store: p.store, Cluster: p.node, Bucket: lwwBucket})
		defer f.close()
		conn := f.dial(viaRedis)
		conn.expectPipeline(t, series(100, "SET a# v => OK")...)
		expectRoundTrips(t, 10, func() { conn.expectPipeline(t, series(100, "EXISTS a# b# => 1")...) })

		// A union needs a snapshot, which this bucket does not have.
		alone := conn.pipeline("SUNION x y").replies[0].text
		conn.expectPipeline(t, "GET a1 => v", "SUNION x y => "+alone, "GET a2 => v")
	})
}
