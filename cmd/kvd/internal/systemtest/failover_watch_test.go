package systemtest

import (
	"context"
	"errors"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/replication/client"
	"kvd/replication/ring"
)

// The node that serves a watcher and an event stream is cut off from its peers, but not from its clients.
func TestWatcherLeavesNodeWithoutMajority(t *testing.T) {
	systemTest(t)
	t.Parallel()
	const prefix = "cfg/"
	c := newChaosCluster(t, 1, 3)
	c.retry(func() error { return c.command("bucket", "feed", "cfg") })
	c.retry(func() error { return c.command("health") })
	first := owners(new(c.ring()), ring.PartitionOf([]byte(prefix)))[0]
	victim := slices.IndexFunc(c.nodes, func(n *chaosNode) bool { return n.ID == first })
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

	watcher, writer := c.client(victim), c.clientThrough(c.nodes[(victim+1)%3])
	defer watcher.Close()
	isCut, errSeen := false, errors.New("the write was seen")
	err := watcher.Watch(ctx, []byte(prefix), nil, func(batch client.Changes) error {
		if len(batch.Keys) > 0 {
			return errSeen
		}
		if batch.IsCurrent && !isCut {
			isCut = true
			c.isolate(victim, true)
			c.retry(func() error { return nativeEndpoint{writer}.write(ctx, prefix+"color", "green") })
		}
		return nil
	})
	if err != errSeen {
		t.Errorf("the watcher: %v", err)
	}
	if events, err := io.ReadAll(stream.Body); err != nil || !strings.Contains(string(events), "only 1 of 3 members") {
		t.Errorf("the stream: %v after %s", err, events)
	}
}
