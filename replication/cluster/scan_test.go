package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/replication/client"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// scanCluster returns a three-node cluster with the 5000 keys key0000, key0001, ... and the given
// pairs.
func scanCluster(t *testing.T, more ...client.Pair) (context.Context, *localCluster, *client.ClusterClient) {
	l := newLocalCluster(t, 3, switches{})
	c := l.client()
	ctx, cancel := context.WithTimeout(context.Background(), testnode.HangTimeout)
	t.Cleanup(cancel)
	for i := range 5000 {
		more = append(more, client.Pair{Key: fmt.Appendf(nil, "key%04d", i), Value: []byte("v")})
	}
	if err := c.PutAll(ctx, more, client.WriteOptions{}, nil); err != nil {
		t.Fatal(err)
	}
	return ctx, l, c
}

// A scan that has a limit or a slow consumer must request only a few pages, not many partitions or
// whole partitions. In real time, a slow machine would add the retries of pages that time out.
func TestClusterScanReadsNoMoreThanItNeeds(t *testing.T) {
	testform.Slow(t)
	synctest.Test(t, testClusterScanReadsNoMoreThanItNeeds)
}

func testClusterScanReadsNoMoreThanItNeeds(t *testing.T) {
	large := bytes.Repeat([]byte{'v'}, replica.PageBytes/4)
	var pairs []client.Pair
	for i := range 40 { // ten pages or more, in one partition
		pairs = append(pairs, client.Pair{Key: fmt.Appendf(nil, "{large}%02d", i), Value: large})
	}
	ctx, l, c := scanCluster(t, pairs...)
	stop := errors.New("stop")
	for _, r := range []struct {
		name                string
		lower, upper        string
		limit, stopAt, want int // pairs
		maximum             int64
	}{
		{"one pair", "key", "l", 1, 0, 1, 3},                   // the first partition may have none
		{"all of one tag", "{large}", "{large~", 0, 0, 40, 14}, // pages of three pairs
		{"a part of it", "{large}", "{large~", 6, 0, 6, 3},
		{"a slow consumer", "{large}", "{large~", 0, 1, 1, 3},
		{"in other partitions", "key", "l", 0, 1000, 1000, ring.Partitions/3 + 16},
	} {
		before, seen := l.pages.Load(), 0
		err := c.Scan(ctx, []byte(r.lower), []byte(r.upper), r.limit, client.ReadOptions{},
			func(_ []byte, _ [][]byte) error {
				if seen++; seen == r.stopAt {
					time.Sleep(100 * time.Millisecond) // lets the read-ahead finish
					return stop
				}
				return nil
			})
		if r.stopAt == 0 && err != nil || r.stopAt > 0 && err != stop || seen != r.want {
			t.Errorf("%s: %d pairs, want %d, %v", r.name, seen, r.want, err)
		}
		if n := l.pages.Load() - before; n > r.maximum {
			t.Errorf("%s: %d pages, want %d at most", r.name, n, r.maximum)
		}
	}
	none := func(_ []byte, _ [][]byte) error { return nil }
	if err := c.Scan(ctx, nil, nil, -1, client.ReadOptions{}, none); err == nil {
		t.Error("a negative limit is accepted")
	}
}

// Concurrent scans share one read-ahead budget. If each read 16 partitions at a time, 64 scans
// would make calls time out.
func TestConcurrentScansShareReadAheadBudget(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	ctx, l, c := scanCluster(t)
	scans := int64(64)
	if testform.Race {
		scans = 16
	}
	var wg sync.WaitGroup
	for range scans {
		wg.Go(func() {
			seen := 0
			err := c.Scan(ctx, nil, nil, 0, client.ReadOptions{}, func(_ []byte, _ [][]byte) error {
				seen++
				return nil
			})
			if err != nil || seen != 5000 {
				t.Errorf("%d keys, %v", seen, err)
			}
		})
	}
	wg.Wait()
	// The first to begin and the last to end read ahead.
	if n := l.maxInFlight.Load(); n > 2*scans {
		t.Errorf("%d pages were requested concurrently by %d scans", n, scans)
	}
}
