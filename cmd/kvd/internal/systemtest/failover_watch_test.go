package systemtest

import (
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/replication/client"
)

// The node that serves a watcher and an event stream is cut off from its peers, but not from its clients.
func TestWatcherLeavesNodeWithoutMajority(t *testing.T) {
	systemTest(t)
	t.Parallel()
	const prefix = "cfg/"
	c := newChaosCluster(t, 1, 3)
	c.retry(func() error { return c.command("bucket", "feed", "cfg") })
	c.retry(func() error { return c.command("health") })
	const victim = 0
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	var stream *http.Response
	c.retry(func() error {
		url := c.nodes[victim].Ready.HTTP + "/v1/changes?stream&prefix=" + prefix
		request, _ := http.NewRequestWithContext(ctx, "GET", url, nil)
		var err error
		if stream, err = http.DefaultClient.Do(request); err == nil && stream.StatusCode != http.StatusOK {
			return errors.Join(errors.New(stream.Status), stream.Body.Close())
		}
		return err
	})
	defer stream.Body.Close()

	writer := c.clientThrough(c.nodes[(victim+1)%3])
	c.watchDuring(ctx, prefix, func() {
		c.isolate(victim, true)
		c.retry(func() error { return nativeEndpoint{writer}.write(ctx, prefix+"color", "green") })
	})
	if events, err := io.ReadAll(stream.Body); err != nil || !strings.Contains(string(events), "only 1 of 3 members") {
		t.Errorf("the stream: %v after %s", err, events)
	}
}

// watchDuring calls fault once watchers are current, and returns when all have seen a key. They are so many that
// each of three nodes almost certainly serves one.
func (c *chaosCluster) watchDuring(ctx context.Context, prefix string, fault func()) {
	var current, ended sync.WaitGroup
	errSeen := errors.New("the write was seen")
	for range 15 {
		watcher := c.client(0)
		defer watcher.Close()
		current.Add(1)
		isCurrent := sync.OnceFunc(current.Done)
		ended.Go(func() {
			defer isCurrent()
			err := watcher.Watch(ctx, []byte(prefix), nil, func(batch client.Changes) error {
				if len(batch.Keys) > 0 {
					return errSeen
				}
				if batch.IsCurrent {
					isCurrent()
				}
				return nil
			})
			if err != errSeen {
				c.t.Errorf("a watcher: %v", err)
			}
		})
	}
	current.Wait()
	fault()
	ended.Wait()
}

// Without the heartbeat, a watcher stays until its connection times out, after 15 s.
func TestWatcherLeavesHungNode(t *testing.T) {
	systemTest(t)
	t.Parallel()
	c := newChaosCluster(t, 1, 3)
	c.retry(func() error { return c.command("bucket", "feed", "cfg") })
	c.retry(func() error { return c.command("health") })
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	writer := c.clientThrough(c.nodes[1])
	defer c.pause(0, false)
	var written time.Time
	c.watchDuring(ctx, "cfg/", func() {
		time.Sleep(time.Second) // until the watchers wait
		c.pause(0, true)
		c.retry(func() error { return nativeEndpoint{writer}.write(ctx, "cfg/color", "green") })
		written = time.Now()
	})
	if took := time.Since(written); took > 8*time.Second {
		t.Errorf("the last watcher has seen the write after %v", took)
	}
}
