package systemtest

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"kvd/replication/client"
	"kvd/replication/ring"
)

// soakWatcher keeps a copy of a bucket through one call of Watch.
type soakWatcher struct {
	bucket string

	mu        sync.Mutex
	copy      map[string][][]byte
	currentAt time.Time // the copy has every write that was acknowledged before this time
}

func (w *soakWatcher) run(ctx context.Context, c *chaosCluster) {
	k := c.client(0)
	defer k.Close()
	requested, resets := time.Now(), -ring.Partitions // the first batch resets all partitions
	err := k.Watch(ctx, []byte(w.bucket+"/"), nil, func(batch client.Changes) error {
		w.apply(batch, requested)
		resets += len(batch.Reset)
		time.Sleep(250 * time.Millisecond) // a batch for each write would dominate the load
		requested = time.Now()
		return nil
	})
	if ctx.Err() == nil {
		c.t.Errorf("the watcher of %s has ended: %v", w.bucket, err)
	}
	count(c.t, "soak partitions reset at a watcher", int64(resets))
}

func (w *soakWatcher) apply(batch client.Changes, requested time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(batch.Reset) > 0 {
		w.currentAt = time.Time{}
		maps.DeleteFunc(w.copy, func(key string, _ [][]byte) bool {
			return slices.Contains(batch.Reset, ring.PartitionOf([]byte(key)))
		})
	}
	for _, change := range batch.Keys {
		if w.copy[string(change.Key)] = change.Values.All; len(change.Values.All) == 0 {
			delete(w.copy, string(change.Key))
		}
	}
	if batch.IsCurrent {
		w.currentAt = requested
	}
}

func (w *soakWatcher) get(key string) (values [][]byte, currentAt time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.copy[key], w.currentAt
}

func (w *soakWatcher) compare(stored map[string][][]byte) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, keys := range []map[string][][]byte{stored, w.copy} {
		for key := range keys {
			if !slices.EqualFunc(w.copy[key], stored[key], bytes.Equal) {
				return fmt.Errorf("the watcher has %.8x for %s, want %.8x", w.copy[key], key, stored[key])
			}
		}
	}
	return nil
}
