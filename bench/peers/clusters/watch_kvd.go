package main

import (
	"context"
	"errors"

	"kvd/bench/peers/clusters/driver"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// watchedCluster is the client of a kvd cluster with a change feed. The driver cannot be that
// client, because it must compile with releases that have no feeds.
type watchedCluster struct {
	driver.PointTarget
	*cluster
	writer, watcher *client.ClusterClient
}

func newWatchedCluster(c *cluster) *watchedCluster {
	w := &watchedCluster{cluster: c, writer: driver.NewClient(c.config),
		watcher: driver.NewClient(c.config)}
	c.cleanups = append(c.cleanups, func() { _ = errors.Join(w.writer.Close(), w.watcher.Close()) })
	return w
}

func (w *watchedCluster) turnFeedOn() error {
	settings := ring.Settings{ring.FeedSetting(watchedBucket): "1h"}
	change := ring.Change{Do: ring.Configure, Settings: settings}
	_, err := w.writer.Members(w.ctx, &change, false)
	return err
}

func (w *watchedCluster) Put(key, value []byte) error {
	_, err := w.writer.Put(w.ctx, key, value, client.WriteOptions{})
	return err
}

func (w *watchedCluster) Get(dst, _ []byte) ([]byte, bool, error) {
	return dst, false, errors.ErrUnsupported
}

func (w *watchedCluster) watch(ctx context.Context, prefix string, ready func(),
	changed func(key []byte)) error {
	return w.watcher.Watch(ctx, []byte(prefix), nil, func(batch client.Changes) error {
		for _, change := range batch.Keys {
			changed(change.Key)
		}
		if batch.IsCurrent {
			ready()
		}
		return nil
	})
}
