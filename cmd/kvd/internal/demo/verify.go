package demo

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/lsm"
	"kvd/replication/cluster"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// This file is the last phase of the demo. It compares the disks with what the earlier phases have
// recorded in the type demo (demo.go):
//
//   - files: the files that were imported, each under its path as the key.
//   - written: the writes of the clients, whose keys begin with demoKeys or are in sloppyBucket.
//     One that was not acknowledged is in doubt, and may or may not have been applied.
//   - deleted: the keys that were overwritten and then deleted; see overwrite.go.
//   - counter: one key that the clients have incremented; see counter.go.
//   - bank: the accounts between which the clients have moved money; see bank.go.
//   - watcher: a copy of the clients' keys, built from the change feed; see watcher.go.

// verifyDisks stops the nodes and verifies their disks: all replicas must be byte for byte
// identical, and every file and acknowledged write must have the value that was written.
func (d *demo) verifyDisks(ctx context.Context) error {
	if err := d.bank.close(ctx, d.client); err != nil {
		return err
	}
	// Wait until each write that was in doubt is on all replicas or on none.
	if err := d.awaitEqual(ctx); err != nil {
		return err
	}
	if err := d.watcher.finish(ctx); err != nil {
		return err
	}
	if err := d.stopNodes(ctx); err != nil {
		return err
	}

	start := time.Now()
	c, err := d.compareDisks(ctx)
	if err != nil {
		return err
	}

	d.say("\nStopped all six nodes and compared their disks in %s.\n"+
		"  Each of the %s keys is stored on exactly three nodes, byte for byte identical.\n"+
		"  All %s files and all %s acknowledged writes are present, with the correct values.\n"+
		"  Writes that were not acknowledged: %d (%d applied anyway).\n  %s\n  %s\n"+
		"  The watcher followed the change feed through all failures: its copy of %s keys is "+
		"exact.",
		display.Duration(time.Since(start)), display.Count(c.keys),
		display.Count(int64(c.files)), display.Count(int64(c.acknowledged)), c.inDoubt,
		c.inDoubtApplied, &d.counter, &d.bank, display.Count(c.watched))

	return d.printMeasurements("proof", map[string]any{"keys": c.keys,
		"objects": c.keys * int64(demoReplicas), "files": c.files,
		"acknowledged": c.acknowledged, "lost": 0, "different": 0,
		"in_doubt": c.inDoubt, "in_doubt_came": c.inDoubtApplied, "counter": d.counter.sum,
		"counter_confirmed": d.counter.confirmed.Load(),
		"counter_in_doubt":  d.counter.inDoubt.Load(),
		"total":             bankTotal, "snapshots": d.bank.snapshots,
		"transfers_confirmed": d.bank.confirmed, "transfers_in_doubt": d.bank.inDoubt,
		"watched": c.watched, "watch_events": d.watcher.events})
}

// diskComparison is what was found on the disks of all nodes.
type diskComparison struct {
	d        *demo
	root     *os.Root
	disks    []*disk
	pending  map[string]*writtenPair // writes that have not been found yet
	expected map[string]bool         // files that have not been found yet

	keys, watched           int64 // all keys, and those that were compared with the watcher's copy
	files, acknowledged     int
	accounts                int
	inDoubt, inDoubtApplied int // writes in doubt, and how many of them were applied
}

// disk is the database of a stopped node, with an iterator over its objects.
type disk struct {
	node *demoNode
	db   *lsm.DB
	it   *lsm.Iter
	more bool // the iterator is at an object
}

// compareDisks iterates over all disks together, in key order.
func (d *demo) compareDisks(ctx context.Context) (_ *diskComparison, err error) {
	c := &diskComparison{d: d, pending: map[string]*writtenPair{}, expected: map[string]bool{}}
	for _, name := range d.files {
		c.expected[name] = true
	}
	for i := range d.written {
		c.pending[d.written[i].key] = &d.written[i]
	}

	c.root, err = os.OpenRoot(d.source)
	if err != nil {
		return nil, err
	}
	defer c.root.Close()
	defer func() {
		for _, x := range c.disks {
			err = errors.Join(err, x.it.Close(), x.db.Close())
		}
	}()

	lower, upper := cluster.ObjectKeys()
	for _, n := range d.nodes {
		db, err := lsm.Open(n.data, lsm.Options{ReadOnly: true, CacheBytes: 4 << 20})
		if err != nil {
			return nil, fmt.Errorf("%s: %w", n.id, err)
		}
		x := &disk{node: n, db: db, it: db.NewIter(lsm.IterOptions{Lower: lower, Upper: upper})}
		x.more = x.it.First()
		c.disks = append(c.disks, x)
	}

	for {
		more, err := c.next()
		if err == nil {
			err = ctx.Err()
		}
		if err != nil {
			return nil, err
		}
		if !more {
			return c, c.missing()
		}
	}
}

// next compares the replicas of the smallest key at which any iterator is positioned.
func (c *diskComparison) next() (more bool, err error) {
	var key []byte
	for _, x := range c.disks {
		if x.more && (!more || bytes.Compare(x.it.Key(), key) < 0) {
			key = x.it.Key()
			more = true
		}
	}

	if !more {
		for _, x := range c.disks {
			err = errors.Join(err, x.it.Err())
		}
		return false, err
	}

	key = slices.Clone(key) // the iterators are about to move
	part, user, ok := cluster.ObjectKey(key)
	if !ok {
		return false, fmt.Errorf("%x is not an object key", key)
	}

	var first *disk
	for _, x := range c.disks {
		has := x.more && bytes.Equal(x.it.Key(), key)
		owns := c.d.owns(ring.NodeID(x.node.id), part)
		switch {
		case has && !owns:
			return false, fmt.Errorf("%s is on %s, which is not its replica",
				display.Printable(user), x.node.id)
		case owns && !has:
			return false, errors.Join(x.it.Err(), fmt.Errorf("%s is missing from replica %s",
				display.Printable(user), x.node.id))
		case owns && first == nil:
			first = x
		case owns && !bytes.Equal(x.it.Value(), first.it.Value()):
			return false, fmt.Errorf("replicas %s and %s differ for %s", first.node.id,
				x.node.id, display.Printable(user))
		}
	}

	if !cluster.IsCommitKey(user) {
		if err := c.check(string(user), first.it.Value()); err != nil {
			return false, err
		}
		c.keys++
	}

	for _, x := range c.disks {
		if x.more && bytes.Equal(x.it.Key(), key) {
			x.more = x.it.Next()
		}
	}
	return true, nil
}

// check compares an object with what was written. An object is the stored form of a key, with its
// values and their versions. Every key must be the counter, an account, a key of the overwrite
// phase, an imported file or a write of the clients.
func (c *diskComparison) check(key string, data []byte) error {
	o, err := version.DecodeObject(data)
	if err != nil {
		return fmt.Errorf("%s: %w", display.Printable([]byte(key)), err)
	}
	if live := o.Values(); key == demoCounterKey && len(live) == 1 {
		return c.d.counter.check(live[0].Value)
	}

	if isAcknowledged, ok := c.d.deleted[key]; ok {
		if isAcknowledged && len(o.Values()) > 0 {
			return fmt.Errorf("%s was deleted but still has a value on disk", key)
		}
		return nil
	}

	var want []byte
	if c.expected[key] {
		delete(c.expected, key)
		c.files++
		if want, err = c.root.ReadFile(key); err != nil {
			return err
		}
	} else if balance, ok := c.d.bank.final[key]; ok {
		c.accounts++
		want = fmt.Append(nil, balance)
	} else if w := c.pending[key]; w != nil {
		delete(c.pending, key)
		want = []byte(w.value)
		if w.acknowledged {
			c.acknowledged++
		} else {
			c.inDoubt++
			c.inDoubtApplied++
		}
	} else {
		return fmt.Errorf("%s is on disk but was never written", display.Printable([]byte(key)))
	}

	if live := o.Values(); len(live) != 1 || !bytes.Equal(live[0].Value, want) {
		return fmt.Errorf("%s does not have the value that was written",
			display.Printable([]byte(key)))
	}
	if !strings.HasPrefix(key, demoKeys) {
		return nil
	}
	c.watched++
	return c.d.watcher.check(key, want)
}

// missing checks the files and writes that were found on no disk.
func (c *diskComparison) missing() error {
	for name := range c.expected {
		return fmt.Errorf("data loss: %s was imported but is on no node", name)
	}
	for _, w := range c.pending {
		if w.acknowledged {
			return fmt.Errorf("data loss: %s was acknowledged but is on no node", w.key)
		}
		c.inDoubt++
	}
	if lost := len(c.d.bank.accounts) - c.accounts; lost != 0 {
		return fmt.Errorf("data loss: %d accounts are on no node", lost)
	}
	if extra := c.d.watcher.keys() - c.watched; extra != 0 {
		return fmt.Errorf("the watcher's copy has %d keys that are on no node", extra)
	}
	return nil
}
