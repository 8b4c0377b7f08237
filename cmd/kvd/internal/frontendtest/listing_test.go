package frontendtest

import (
	"context"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
	"kvd/replication/cluster"
)

const distantRoundTrip = 80 * time.Millisecond

// distantCaller reaches a node from another site.
type distantCaller struct{ node cluster.LocalCaller }

func (distantCaller) Close() error { return nil }

func (c distantCaller) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	time.Sleep(distantRoundTrip / 2)
	defer time.Sleep(distantRoundTrip / 2)
	return c.node.Call(ctx, req, dst)
}

// deadlineRecorder accepts the write deadline that a listing sets.
type deadlineRecorder struct{ *httptest.ResponseRecorder }

func (deadlineRecorder) SetWriteDeadline(time.Time) error { return nil }

type rangeScanner interface {
	ScanValues(ctx context.Context, lower, upper []byte, limit int, o client.ReadOptions,
		fn func([]byte, client.Values) error) error
}

func countKeys(ctx context.Context, s rangeScanner, prefix string) (n int, err error) {
	err = s.ScanValues(ctx, []byte(prefix), frontend.PrefixEnd([]byte(prefix)), 0, client.ReadOptions{},
		func([]byte, client.Values) error {
			n++
			return nil
		})
	return n, err
}

func TestSmallListingTakesFewRoundTrips(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t, 1, 3, noFaults)
		p := c.process(0)
		remote := client.NewClusterClient([]string{"node"}, func(string) (client.Caller, error) {
			return distantCaller{cluster.LocalCaller{Cluster: p.node}}, nil
		}, nil)
		defer remote.Close()
		prefixes := []string{"user/", lwwBucket + "/user/", atomicBucket + "/user/"}
		var pairs []client.Pair
		for _, prefix := range prefixes {
			for _, key := range series(3, prefix+"#") {
				pairs = append(pairs, client.Pair{Key: []byte(key), Value: []byte("v")})
			}
		}
		for _, key := range series(1000, "bulk/#") {
			pairs = append(pairs, client.Pair{Key: []byte(key), Value: make([]byte, 3000)})
		}
		if err := remote.PutAll(t.Context(), pairs, client.WriteOptions{}, nil); err != nil {
			t.Fatal(err)
		}
		redis := p.dial(viaRedis)
		redis.expect(t, "MSET {t}a 1 {t}b 2 => OK") // leaves a commit record
		time.Sleep(time.Second)
		c.change(func() { c.net.Faults.Delay = distantRoundTrip / 2 })

		check := func(what string, roundTrips time.Duration, list func() (int, error)) {
			began := time.Now()
			n, err := list()
			took := time.Since(began).Round(distantRoundTrip) / distantRoundTrip
			if err != nil || n != 3 || took > roundTrips {
				t.Errorf("%s: %d keys in %d round trips, want 3 in %d: %v", what, n, took, roundTrips, err)
			}
		}
		checkAll := func(when string) {
			for _, prefix := range prefixes {
				check("Go client, "+prefix+when, 2, func() (int, error) {
					return countKeys(t.Context(), remote, prefix)
				})
				check("HTTP, "+prefix+when, 1, func() (int, error) {
					w := deadlineRecorder{httptest.NewRecorder()}
					p.web.ServeHTTP(w, httptest.NewRequest("GET", "http://localhost/v1/kv?prefix="+prefix, nil))
					return strings.Count(w.Body.String(), prefix), nil
				})
			}
			for _, command := range []string{"KEYS user/*", "SCAN 0 MATCH user/*"} {
				check(command+when, 1, func() (int, error) {
					redis.send(command + "\r\n")
					keys := redis.readRedis().items
					if strings.HasPrefix(command, "SCAN") && len(keys) == 2 && keys[0].text == "0" {
						keys = keys[1].items
					}
					return len(keys), redis.err
				})
			}
		}
		checkAll(", alone")

		ctx, cancel := context.WithCancel(t.Context())
		var others sync.WaitGroup
		for i := range 32 {
			others.Go(func() {
				for ctx.Err() == nil {
					n, err := countKeys(ctx, []rangeScanner{remote, p.store}[i%2], "bulk/")
					if ctx.Err() == nil && (err != nil || n != 1000) {
						t.Errorf("a concurrent scan returns %d keys: %v", n, err)
						return
					}
				}
			})
		}
		checkAll(", beside other scans")
		cancel()
		others.Wait()
	})
}
