package node_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testcluster"
	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/internal/feed"
	"kvd/replication/internal/standalone"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A watcher resumes from an earlier cursor while its node loses power and unsynced writes.
func TestStandaloneFeedSurvivesPowerLoss(t *testing.T) {
	for seed := range testform.Size[uint64](2, 4, 60) {
		r := newRuleTest(t, seed)
		bucket := []string{"app", "atomic"}[seed%2]
		testnode.SetFeed(t, r.c, bucket, "1h")
		f := testnode.NewFeedCopy(t, bucket+"/")
		f.Want(r.c)
		saved := f.Cursor
		for i := range 300 {
			key := fmt.Appendf(nil, "%s/%d", bucket, r.rng.IntN(12))
			o := client.WriteOptions{Durability: []lsm.Durability{lsm.Sync, lsm.NoSync, lsm.NoSync}[r.rng.IntN(3)]}
			switch r.rng.IntN(16) {
			case 0:
				r.restart()
			case 1:
				f.Cursor = saved
			case 2:
				saved = f.Cursor
			case 3:
				f.Want(r.c)
			case 4, 5, 6:
				f.Step(r.c, 0)
			case 7, 8:
				r.must(r.c.Delete(t.Context(), key, o))
			default:
				r.must(r.c.Put(t.Context(), key, fmt.Append(nil, i), o))
			}
		}
		f.Want(r.c)
		if f.Resets != 1 {
			t.Errorf("seed %d: %d resets", seed, f.Resets)
		}
	}
}

func TestStandaloneFeedRecordsOtherWays(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRuleTest(t, 1)
		testnode.SetFeed(t, r.c, "app", "1m")
		f := testnode.NewFeedCopy(t, "app/")
		f.Want(r.c)
		wantResets := func(n int, why string) {
			t.Helper()
			f.Want(r.c)
			if f.Resets != n {
				t.Fatalf("%d resets after %s, want %d", f.Resets, why, n)
			}
		}

		// Two programs in the same second must not assign the same positions.
		for i := range 2 {
			pair := client.Pair{Key: fmt.Appendf(nil, "app/offline%d", i), Value: []byte("v")}
			r.must(nil, replication.PairsOf(r.db).PutAll(t.Context(), []client.Pair{pair}, client.WriteOptions{}))
		}
		err := replication.PairsOf(r.db).Ingest(t.Context(), t.TempDir(), [][]byte{[]byte("app/k")}, [][]byte{nil})
		if !errors.Is(err, errors.ErrUnsupported) {
			t.Errorf("an ingestion bypasses the journal: %v", err)
		}
		r.restart()
		wantResets(1, "offline writes")

		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go r.node.PurgeExpired(ctx)
		r.must(r.c.Put(ctx, []byte("app/brief"), []byte("v"), client.WriteOptions{TTL: time.Minute}))
		for i := 0; i == 0 || f.Values["app/brief"] != ""; i++ {
			if f.Step(r.c, time.Minute); i > 30 {
				t.Fatal("no event for the expired value")
			}
		}
		wantResets(1, "an expiry")

		r.put("app/old")
		time.Sleep(2 * time.Minute)
		it := r.db.NewIter(lsm.IterOptions{Lower: []byte("j"), Upper: []byte("k")})
		if it.First() || it.Close() != nil {
			t.Fatal("the journal has not been trimmed")
		}
		wantResets(2, "the retention")

		r.must(r.set("app", "lww"))
		wantResets(3, "a change of the rule")
	})
}

func TestFeedContinuesAfterConversion(t *testing.T) {
	r := newRuleTest(t, 1)
	testnode.SetFeed(t, r.c, "app", "1h")
	r.put("app/kept")
	r.put("app/deleted")
	f := testnode.NewFeedCopy(t, "app/")
	f.Want(r.c)
	r.must(r.c.Delete(t.Context(), []byte("app/deleted"), client.WriteOptions{}))
	r.must(nil, r.node.Store().StartConversion(t.Context(), "n1", nil))
	r.becomeMember()
	r.must(nil, standalone.DropConverted(t.Context(), r.db))
	if !standalone.HasOnlyClusterRecords(r.db) {
		t.Error("the journal is not recognized as a part of a member's database")
	}
	c, stop := runConverted(t, r.db)
	defer stop()
	c.Timeout = testnode.HangTimeout
	f.Want(c)
}

func TestDrainEndsWaitingWatchers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRuleTest(t, 1)
		testnode.SetFeed(t, r.c, "app", "1h")
		f := testnode.NewFeedCopy(t, "app/")
		f.Want(r.c)
		at, _ := feed.DecodeCursor([]byte(f.Prefix), f.Cursor)
		request := at.Request(nil)
		request.Wait = feed.MaxWait
		req := (&wire.Op{Kind: wire.KindAwait, Key: []byte(f.Prefix), Value: request.Encode()}).Encode()
		results := make(chan error, feed.MaxWaiting+1)
		for range cap(results) {
			go func() {
				resp, _ := r.node.Call(t.Context(), req, nil)
				_, err := wire.DecodeResponse(resp)
				results <- err
			}()
		}
		synctest.Wait()
		if len(results) != 1 || !errors.Is(<-results, wire.ErrOverloaded) {
			t.Fatal("the request beyond the limit was not refused")
		}
		r.node.Drain()
		synctest.Wait()
		if len(results) != feed.MaxWaiting {
			t.Fatalf("%d requests have ended", len(results))
		}
	})
}

func TestCacheContinuesAfterConversion(t *testing.T) {
	r := newRuleTest(t, 1)
	want := ring.Cache{TTL: time.Hour, Bytes: 5e6}
	r.must(r.c.MembersOrSelf(t.Context(), &ring.Change{Do: ring.Configure,
		Settings: ring.Settings{ring.CacheSetting(ring.Atomic): want.String()}}, false))
	r.put("atomic/k")
	r.must(nil, r.node.Store().StartConversion(t.Context(), "n1", nil))
	r.becomeMember()
	member := testcluster.On(t, r.db, cluster.Options{})
	k, err := member.Node().Storage().Get([]byte("atomic/k"))
	got, level := member.Node().Caches()[ring.Atomic], member.Ring().Level
	if got != want || level != ring.Features || k.Expires == 0 || err != nil {
		t.Errorf("the member has %v at level %d, and the key %+v: %v", got, level, k, err)
	}
}
