package demo

import (
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"kvd/cmd/kvd/internal/display"
	"kvd/replication/client"
)

// overwrite checks that a put or delete without a causal context replaces the previous value, even
// on a node that has not received that value yet. A causal context names the values that a write
// replaces. A value that a write fails to replace remains as a sibling, and a read returns both.
func (d *demo) overwrite(ctx context.Context) error {
	const keys, clients = 200, 32
	name := func(i int) string { return fmt.Sprint("kvd-demo-deleted/", i) }
	isDeleted := make([]bool, keys)
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(clients)
	start := time.Now()

	for i := range keys {
		group.Go(func() error {
			err := overwriteKey(ctx, d.newRotation(i), name(i))
			isDeleted[i] = err == nil
			if errors.Is(err, client.ErrInDoubt) {
				return nil // possible on a busy machine; the key may then have any of its values
			}
			return err
		})
	}

	if err := group.Wait(); err != nil {
		return err
	}

	took := time.Since(start)
	checked := 0
	d.deleted = map[string]bool{}
	for i, ok := range isDeleted {
		d.deleted[name(i)] = ok
		if ok {
			checked++
		}
	}

	if checked == 0 {
		return errors.New("no delete was acknowledged")
	}

	d.say("\nRan put, put, get, delete, get on %d keys in %s, each request through another node.\n"+
		"  No read returned a sibling or a deleted value.", checked, display.Duration(took))
	return d.printMeasurements("overwrite",
		map[string]any{"keys": checked, "seconds": took.Seconds()})
}

// overwriteKey runs put, put, get, delete, get on a new key.
func overwriteKey(ctx context.Context, nodes *rotation, key string) error {
	var write client.WriteOptions
	var read client.ReadOptions
	for _, value := range []string{"first", "second"} {
		if _, err := nodes.next().Put(ctx, []byte(key), []byte(value), write); err != nil {
			return fmt.Errorf("cannot write %s: %w", key, err)
		}
	}

	if v, err := nodes.get(ctx, key, read); err != nil {
		return fmt.Errorf("cannot read %s: %w", key, err)
	} else if len(v.All) != 1 || string(v.All[0]) != "second" {
		return fmt.Errorf("%s was overwritten with \"second\", but has the values %q", key, v.All)
	}

	if _, err := nodes.next().Delete(ctx, []byte(key), write); err != nil {
		return fmt.Errorf("cannot delete %s: %w", key, err)
	}

	if v, err := nodes.get(ctx, key, read); err != nil {
		return fmt.Errorf("cannot read %s: %w", key, err)
	} else if len(v.All) > 0 {
		return fmt.Errorf("%s was deleted, but has the values %q", key, v.All)
	}
	return nil
}
