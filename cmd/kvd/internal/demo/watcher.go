package demo

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// demoWatcher keeps a copy of the keys that the clients write, from nothing but the change feed.
// The feed delivers batches of changed keys, each with a cursor from which a watch can resume. A
// batch can also reset partitions, whose keys are then sent again. The first batch resets all of
// them.
type demoWatcher struct {
	client *client.ClusterClient
	stop   func() error // ends the background watch and returns its failure; nil before start

	// The background watch owns these fields until stop has returned.
	copy   [ring.Partitions]map[string][][]byte
	cursor []byte
	events int64
}

// The watcher pauses after a small batch. Every batch is a request to every node, and all nodes
// share the processors of one machine.
const (
	smallBatchKeys = 200
	watchPause     = 500 * time.Millisecond
)

// feedChange turns on the change feed of the clients' bucket.
var feedChange = ring.Change{Do: ring.Configure,
	Settings: ring.Settings{ring.FeedSetting(strings.TrimSuffix(demoKeys, "/")): "1h"}}

// start follows the feed in the background.
func (w *demoWatcher) start(ctx context.Context, c *client.ClusterClient) {
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	var failure error
	w.client = c
	w.stop = func() error {
		cancel()
		<-done
		return failure
	}

	go func() {
		defer close(done)
		err := c.Watch(ctx, []byte(demoKeys), nil, func(batch client.Changes) error {
			w.apply(&batch)
			if len(batch.Keys) < smallBatchKeys {
				cli.Sleep(ctx, watchPause)
			}
			return nil
		})
		if ctx.Err() == nil {
			failure = fmt.Errorf("the watcher has failed: %w", err)
		}
	}()
}

func (w *demoWatcher) apply(batch *client.Changes) {
	for _, part := range batch.Reset {
		w.copy[part] = map[string][][]byte{}
	}
	for _, c := range batch.Keys {
		if len(c.Values.All) == 0 {
			delete(w.copy[c.Partition], string(c.Key))
		} else {
			w.copy[c.Partition][string(c.Key)] = c.Values.All
		}
	}
	w.cursor = batch.Cursor
	w.events += int64(len(batch.Keys))
}

// finish ends the background watch, and resumes from its cursor until the copy is current.
func (w *demoWatcher) finish(ctx context.Context) error {
	if err := w.stop(); err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()

	// The callback returns this error to end the watch.
	errCurrent := errors.New("current")
	err := w.client.Watch(ctx, []byte(demoKeys), w.cursor, func(batch client.Changes) error {
		w.apply(&batch)
		if batch.IsCurrent {
			return errCurrent
		}
		return nil
	})

	if err != errCurrent {
		return fmt.Errorf("the watcher did not catch up: %w", err)
	}
	return nil
}

// check compares the copy with a pair that is on disk.
func (w *demoWatcher) check(key string, value []byte) error {
	values := w.copy[ring.PartitionOf([]byte(key))][key]
	if len(values) != 1 || !bytes.Equal(values[0], value) {
		return fmt.Errorf("the watcher's copy of %s is missing or differs from the disks",
			display.Printable([]byte(key)))
	}
	return nil
}

func (w *demoWatcher) keys() (n int64) {
	for _, part := range w.copy {
		n += int64(len(part))
	}
	return n
}

func (w *demoWatcher) close() {
	if w.stop != nil {
		_ = w.stop()         // finish reports this error, unless the demo has failed before it
		_ = w.client.Close() // the nodes are about to be killed
	}
}
