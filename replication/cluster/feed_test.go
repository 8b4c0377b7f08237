package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/replication/client"
	"kvd/replication/internal/feed"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func putKeys(t *testing.T, c *client.ClusterClient, format string, n int, value []byte) {
	t.Helper()
	var pairs []client.Pair
	for i := range n {
		pairs = append(pairs, client.Pair{Key: fmt.Appendf(nil, format, i), Value: value})
	}
	if err := c.PutAll(t.Context(), pairs, client.WriteOptions{}, nil); err != nil {
		t.Fatal(err)
	}
}

// withFeeds runs a test in simulated time, with feeds for the buckets app and other.
func withFeeds(t *testing.T, test func(t *testing.T, c *client.ClusterClient)) {
	for name, connect := range map[string]func(t *testing.T) *client.ClusterClient{
		"standalone": func(t *testing.T) *client.ClusterClient {
			c, _ := testnode.Connect(t)
			return c
		},
		"cluster": func(t *testing.T) *client.ClusterClient {
			testform.Slow(t)
			l := newLocalCluster(t, 3)
			l.awaitBootstrap()
			return l.client()
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := connect(t)
				testnode.SetFeed(t, c, "app", "1m")
				testnode.SetFeed(t, c, "other", "1m")
				time.Sleep(time.Second)
				test(t, c)
			})
		})
	}
}

func TestWatch(t *testing.T) {
	withFeeds(t, func(t *testing.T, c *client.ClusterClient) {
		putKeys(t, c, "app/a%d", 1500, []byte("old"))
		f := testnode.NewFeedCopy(t, "app/a")
		f.Want(c)
		testWatchWakes(t, c, f)
		testBatchesAreLimited(t, c, f)
		testWatchRejectsBadInput(t, c, f)

		// Nothing is recorded while the feed is off.
		testnode.SetFeed(t, c, "app", "")
		time.Sleep(time.Second)
		putKeys(t, c, "app/a%d", 3, []byte("unrecorded"))
		testnode.SetFeed(t, c, "app", "1m")
		time.Sleep(time.Second)
		other := testnode.NewFeedCopy(t, "other/")
		other.Want(c)
		f.Want(c)
		if f.Resets != 2 {
			t.Errorf("%d resets, want one at the start and one for the time without a feed", f.Resets)
		}

		testnode.SetFeed(t, c, "third", "1h")
		time.Sleep(time.Second)
		other.Want(c)
		if other.Resets != 1 {
			t.Error("the feed of another bucket has caused a reset")
		}
		for _, bucket := range []string{"app", "other", "third"} { // the last one too
			testnode.SetFeed(t, c, bucket, "")
		}
	})
}

// testWatchWakes checks that each write is one event, which arrives without any simulated
// delay.
func testWatchWakes(t *testing.T, c *client.ClusterClient, f *testnode.FeedCopy) {
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan error)
	batches := make(chan client.Changes, 100)
	go func() {
		done <- c.Watch(ctx, []byte(f.Prefix), f.Cursor, func(batch client.Changes) error {
			batches <- batch
			return nil
		})
	}()
	events := f.Events
	for i, write := range []func() (client.Written, error){
		func() (client.Written, error) {
			return c.Put(ctx, []byte("app/a1"), []byte("new"), client.WriteOptions{})
		},
		func() (client.Written, error) { return c.Delete(ctx, []byte("app/a2"), client.WriteOptions{}) },
	} {
		putKeys(t, c, "app/b%d", 10, nil)
		time.Sleep(45 * time.Second)
		if _, err := write(); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		for len(batches) > 0 {
			f.Apply(<-batches)
		}
		if f.Events != events+i+1 {
			t.Fatalf("%d events for %d writes", f.Events-events, i+1)
		}
	}
	stop()
	if err := <-done; !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
	f.Want(c)
}

func testBatchesAreLimited(t *testing.T, c *client.ClusterClient, f *testnode.FeedCopy) {
	const valueBytes = 300 << 10
	putKeys(t, c, "app/a%d", 2*feed.MaxKeys, []byte("small"))
	putKeys(t, c, "app/a-large%d", 20, bytes.Repeat([]byte("v"), valueBytes))
	for batch := (client.Changes{}); !batch.IsCurrent; {
		batch = f.Step(c, time.Second)
		size := 0
		for _, change := range batch.Keys {
			size += len(change.Values.All[0])
		}
		if len(batch.Keys) > feed.MaxKeys || size > 4<<20+2*valueBytes {
			t.Errorf("a batch has %d keys and %d bytes", len(batch.Keys), size)
		}
	}
	f.Want(c)
	if _, err := c.DeleteRange(t.Context(), []byte("app/a-"), []byte("app/a."), client.WriteOptions{}); err != nil {
		t.Fatal(err)
	}
	f.Want(c)
}

func testWatchRejectsBadInput(t *testing.T, c *client.ClusterClient, f *testnode.FeedCopy) {
	corrupt := bytes.Clone(f.Cursor)
	corrupt[3]++
	for _, bad := range []struct {
		prefix, want string
		cursor       []byte
	}{
		{"", "bucket name and a slash", nil},
		{"app", "bucket name and a slash", nil},
		{"quiet/", "kvd bucket feed quiet", nil},
		{"app/b", "another prefix", f.Cursor},
		{f.Prefix, "corrupt", corrupt},
		{f.Prefix, "corrupt", []byte("x")},
	} {
		err := c.Watch(t.Context(), []byte(bad.prefix), bad.cursor, func(client.Changes) error {
			return errors.New("a batch was delivered")
		})
		if !errors.Is(err, wire.ErrBadRequest) || !strings.Contains(err.Error(), bad.want) {
			t.Errorf("watching %q: %v, want %q", bad.prefix, err, bad.want)
		}
	}
	for _, settings := range []ring.Settings{{"feed.app": "59s"}, {"feed.app": "721h"}, {"feed.app": "1"},
		{"feed.": "1h"}, {"feed.a/b": "1h"}} {
		_, err := c.MembersOrSelf(t.Context(), &ring.Change{Do: ring.Configure, Settings: settings}, false)
		if _, isRefused := errors.AsType[*ring.ChangeError](err); !isRefused {
			t.Errorf("setting %v: %v", settings, err)
		}
	}
}

func TestCursorOfAnotherSiteCausesReset(t *testing.T) {
	withFeeds(t, func(t *testing.T, c *client.ClusterClient) {
		elsewhere, _ := testnode.Connect(t)
		testnode.SetFeed(t, elsewhere, "app", "1m")
		putKeys(t, c, "app/%d", 5, []byte("here"))
		putKeys(t, elsewhere, "app/%d", 3, []byte("there"))
		f := testnode.NewFeedCopy(t, "app/")
		f.Want(c)
		for i, site := range []*client.ClusterClient{elsewhere, c} {
			_, _, err := site.CheckLoss(t.Context(), []byte(f.Prefix), f.Cursor)
			if !errors.Is(err, client.ErrBadCursor) {
				t.Errorf("CheckLoss with the cursor of the other site: %v", err)
			}
			began := time.Now()
			f.Step(site, time.Minute)
			f.Want(site)
			if f.Resets != i+2 || time.Since(began) > time.Second {
				t.Errorf("%d resets after %v, want %d at once", f.Resets, time.Since(began), i+2)
			}
		}
	})
}
