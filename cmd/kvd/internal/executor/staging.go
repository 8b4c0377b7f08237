package executor

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// A transaction that is too large for one commit of a cluster may still fit without the pages that
// it rewrites. Those are then staged: earlier transactions write them invisibly, and the commit
// makes them visible. staging.go in package hashpages explains the format.

// The limits of one staging transaction. It leaves room for a part and the root.
const (
	maxStagedBytes = wire.MaxTxnBytes * 2 / 3
	maxStagedKeys  = 4096
)

// stagedCollection is a collection whose root the transaction has read and written.
type stagedCollection struct {
	*hashpages.Staging
	root  *entry
	parts []*entry
}

// stage writes the pages that a transaction rewrites, and removes them from it, if that makes it
// fit. Otherwise it does nothing, and the commit is refused. It never has a visible effect.
func (t *snapshot) stage(meter *memory.Meter) error {
	collections := t.planStaging()
	if len(collections) == 0 {
		return nil
	}
	if meter != nil {
		meter.Commit += (1 + memory.ReplicationCopies) * maxStagedBytes
		if !meter.Cover() {
			return memory.ErrShort
		}
	}

	for _, c := range collections {
		if err := t.stageParts(c); err != nil {
			return err
		}
	}

	for _, c := range collections {
		for _, k := range c.parts {
			k.pending = pending{}
			t.forget(k)
		}
	}
	t.writes = slices.DeleteFunc(t.writes, func(k *entry) bool { return !k.isWritten })
	for i, k := range t.writes {
		k.writeIndex = i
	}
	for _, c := range collections {
		marker, _ := c.Marker()
		t.Delete(marker)
	}
	return nil
}

// planStaging returns the collections that have parts to stage, or none if the rest of the
// transaction would still be too large.
func (t *txn) planStaging() (collections []*stagedCollection) {
	byID := map[hashpages.ID]*stagedCollection{}
	for _, k := range t.checked {
		if s := hashpages.NewStaging(t, k.key, k.was.Value); s != nil && k.isWritten {
			byID[s.ID()] = &stagedCollection{Staging: s, root: k}
		}
	}

	rest := t.usageByPartition()
	for _, k := range t.writes {
		id, _, isPart := hashpages.ParsePart(k.key)
		c := byID[id]
		isRewritten := k.isRead && k.was.Version > 0 && k.next.Version > 0
		if !isPart || c == nil || !isRewritten || !c.Accepts(k.key, k.was.Value, k.next.Value) {
			continue
		}

		if len(c.parts) == 0 {
			collections = append(collections, c)
			marker, _ := c.Marker()
			rest[k.part].add(usage{writes: 1, bytes: len(marker)})
		}
		c.parts = append(c.parts, k)
		rest[k.part].add(usage{writes: -1, bytes: -k.writtenBytes()})
	}

	if !rest.fits() {
		return nil
	}
	return collections
}

func (t *snapshot) stageParts(c *stagedCollection) error {
	var writes []client.TxnWrite
	size := 0
	for i, k := range c.parts {
		value, err := c.Stage(k.was.Value, k.next.Value)
		if t.readErr != nil { // Stage has looked for a marker
			return t.readErr
		}
		if err != nil {
			return err
		}

		writes = append(writes, client.TxnWrite{Key: k.key, Value: value})
		size += len(k.key) + len(value)
		if size < maxStagedBytes && len(writes) < maxStagedKeys && i < len(c.parts)-1 {
			continue
		}
		if err := t.sendStaged(c, writes); err != nil {
			return err
		}
		writes, size = nil, 0
	}
	return nil
}

// sendStaged sends one staging transaction. It is conditional on the root and gives that a new
// version, on which the next one and the commit depend.
func (t *snapshot) sendStaged(c *stagedCollection, parts []client.TxnWrite) error {
	stored := pending{next: c.root.was}
	root := client.TxnWrite{Key: c.root.key, Value: c.Root(), Expires: stored.options().Expires}
	var marker client.TxnWrite
	marker.Key, marker.Value = c.Marker()

	r, err := t.store.Transact(t.ctx, client.Txn{Checks: checksOf([]*entry{c.root}),
		Writes: append([]client.TxnWrite{root, marker}, parts...)})
	switch {
	case errors.Is(err, client.ErrCondition), isPast(err):
		t.contended = c.root
		return errConflict
	case frontend.IsInDoubt(writeError(err)): // that does not concern the command
		return fmt.Errorf("write the pages: %w", context.DeadlineExceeded)
	case err != nil:
		return err
	}

	state := r.Writes[0]
	state.Value = root.Value
	t.remember(c.root, &state)
	return nil
}
