package testnode

import (
	"bytes"
	"fmt"
	"maps"
	"testing"
	"time"

	"kvd/lsm/kv"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// FeedCopy is what a program builds from a change feed.
type FeedCopy struct {
	t              *testing.T
	Prefix         string
	Cursor         []byte
	Values         map[string]string
	Resets, Events int
}

func NewFeedCopy(t *testing.T, prefix string) *FeedCopy {
	return &FeedCopy{t: t, Prefix: prefix, Values: map[string]string{}}
}

func (f *FeedCopy) Apply(batch client.Changes) {
	for _, part := range batch.Reset {
		maps.DeleteFunc(f.Values, func(key, _ string) bool {
			return ring.PartitionOf([]byte(key)) == part
		})
	}
	for _, c := range batch.Keys {
		f.Values[string(c.Key)] = string(bytes.Join(c.Values.All, []byte(",")))
		if len(c.Values.All) == 0 {
			delete(f.Values, string(c.Key))
		}
	}
	f.Resets += min(len(batch.Reset), 1)
	f.Events += len(batch.Keys)
	f.Cursor = batch.Cursor
}

// Step applies one batch, and returns it.
func (f *FeedCopy) Step(c *client.ClusterClient, wait time.Duration) client.Changes {
	f.t.Helper()
	batch, err := c.NextChanges(f.t.Context(), []byte(f.Prefix), f.Cursor, wait)
	if err != nil {
		f.t.Fatal(err)
	}
	f.Apply(batch)
	return batch
}

// Want lets the watcher become current, and compares its copy with a scan.
func (f *FeedCopy) Want(c *client.ClusterClient) {
	f.t.Helper()
	for batch, n := f.Step(c, 0), 0; !batch.IsCurrent; batch, n = f.Step(c, time.Second), n+1 {
		if n == 1000 {
			f.t.Fatalf("the watcher does not become current: %v", batch.Obstacle)
		}
	}
	want := map[string]string{}
	err := c.Scan(f.t.Context(), []byte(f.Prefix), kv.AppendPrefixEnd(nil, []byte(f.Prefix)), 0,
		client.ReadOptions{},
		func(key []byte, values [][]byte) error {
			want[string(key)] = string(bytes.Join(values, []byte(",")))
			return nil
		})
	if err != nil || !maps.Equal(f.Values, want) {
		f.t.Fatalf("the copy has %.300v, want %.300v; error: %v", fmt.Sprint(f.Values),
			fmt.Sprint(want), err)
	}
}

// SetFeed sets the retention of a bucket's feed.
func SetFeed(t *testing.T, c *client.ClusterClient, bucket, retention string) {
	t.Helper()
	change := ring.Change{Do: ring.Configure,
		Settings: ring.Settings{ring.FeedSetting(bucket): retention}}
	m, err := c.MembersOrSelf(t.Context(), &change, false)
	if got := m.Settings[ring.FeedSetting(bucket)]; err != nil || got != retention {
		t.Fatalf("the feed of %s has the retention %q, want %q: %v", bucket, got, retention, err)
	}
}
