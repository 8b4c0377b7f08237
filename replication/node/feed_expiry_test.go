package node_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testnode"
	"kvd/replication/client"
)

func TestStandaloneWatcherHearsOfExpiry(t *testing.T) {
	for _, rule := range []string{"siblings", "lww", "linearizable"} {
		synctest.Test(t, func(t *testing.T) {
			r := newRuleTest(t, 1)
			r.must(r.set("app", rule))
			ctx, stop := context.WithCancel(t.Context())
			go r.node.PurgeExpired(ctx)
			synctest.Wait()
			put := func(key string, ttl time.Duration) time.Time {
				r.must(r.c.Put(t.Context(), []byte(key), []byte("v"), client.WriteOptions{TTL: ttl}))
				return time.Now().Add(ttl)
			}
			f := testnode.NewFeedCopy(t, "app/")
			wantExpiry := func(key string, at time.Time) {
				t.Helper()
				f.Want(r.c)
				for end := at.Add(1500 * time.Millisecond); f.Values[key] != "" && time.Now().Before(end); {
					f.Step(r.c, time.Until(end)) // a start repeats the events of values that are not purged
				}
				if f.Values[key] != "" || time.Now().Before(at) {
					t.Fatalf("%s: %v after the expiry of %s, the copy has %v", rule, time.Since(at), key, f.Values)
				}
			}
			beforeFeed := put("app/old", 5*time.Second)
			testnode.SetFeed(t, r.c, "app", "1h")
			wantExpiry("app/old", beforeFeed)
			wantExpiry("app/short", put("app/short", 2*time.Second))
			wantExpiry("app/long", put("app/long", 3*time.Minute))
			put("app/renewed", 2*time.Second)
			wantExpiry("app/renewed", put("app/renewed", 9*time.Second))

			beforeRestart := put("app/restart", 20*time.Second)
			f.Want(r.c)
			stop()
			synctest.Wait()
			r.restart()
			go r.node.PurgeExpired(t.Context())
			time.Sleep(2 * time.Second)
			wantExpiry("app/restart", beforeRestart)
		})
	}
}
