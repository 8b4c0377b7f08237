package mirror

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication"
	"kvd/replication/client"
)

const (
	// hashInterval is the shortest time between two copies of a large hash.
	hashInterval = 10 * time.Second
	// concurrentHashes limits the hashes that are in memory.
	concurrentHashes = 8
)

// hashCopy says at which revisions the two roots of a large hash had equal fields.
type hashCopy struct {
	at             time.Time
	source, target uint64
}

// copyHashes executes the tasks whose key is a large hash in the source.
func (c *copier) copyHashes(ctx context.Context, tasks []*task) {
	if c.hashes == nil {
		c.hashes = map[string]hashCopy{}
	}
	maps.DeleteFunc(c.hashes, func(_ string, h hashCopy) bool {
		return time.Since(h.at) >= hashInterval
	})
	var due []*task
	for _, t := range tasks {
		switch last, isRecent := c.hashes[string(t.key)]; {
		case !isRecent || c.isDryRun:
			due = append(due, t)
		case last.source != t.source.Revision || last.target != t.target.revision:
			t.err = postponed{last.at.Add(hashInterval)}
		}
	}
	var copies errgroup.Group
	copies.SetLimit(concurrentHashes)
	for _, t := range due {
		copies.Go(func() error {
			c.copyHash(ctx, t)
			return nil
		})
	}
	_ = copies.Wait() // the tasks have the errors
	for _, t := range due {
		switch {
		case t.err == nil:
			c.hashes[string(t.key)] = hashCopy{time.Now(), t.source.Revision, t.target.revision}
		case t.differs: // the failed copy may have written all pages
			c.hashes[string(t.key)] = hashCopy{at: time.Now()}
		}
	}
}

// copyHash compares the fields of a hash, because the roots of equal hashes have different IDs.
func (c *copier) copyHash(ctx context.Context, t *task) {
	want, root, err := readHash(ctx, c.source, t.key)
	if err != nil {
		t.err = fmt.Errorf("read the hash in the source: %w", err)
		return
	}
	if !hashpages.IsRoot(root.Value) { // it has been replaced or deleted since the first read
		t.err = postponed{}
		return
	}
	have, old, err := readHash(ctx, c.target, t.key)
	if err != nil && !errors.Is(err, hashpages.ErrCorrupt) {
		t.err = fmt.Errorf("read the hash in the target: %w", err)
		return
	}
	kind := hashpages.KindOf(root.Value)
	t.differs = err != nil || root.Expires != old.Expires || kind != hashpages.KindOf(old.Value) ||
		!slices.EqualFunc(want, have, func(a, b hashpages.Field) bool {
			return bytes.Equal(a.Name, b.Name) && bytes.Equal(a.Value, b.Value)
		})
	if !t.differs || c.isDryRun {
		return
	}
	unknown, err := c.guard.check(ctx)
	t.err = cmp.Or(err, unknown.errorFor(t.key))
	if t.err != nil {
		return
	}
	t.want = []value{{data: root.Value}}
	if root.Expires != 0 {
		t.want[0].expires = time.UnixMilli(root.Expires)
	}
	t.noteWrite(c.writeHash(ctx, t, kind, want))
}

// readHash returns the fields of a hash of either format, sorted by name, and the state of its key.
func readHash(ctx context.Context, from side, key []byte) ([]hashpages.Field, replication.Held,
	error) {
	fields, held, err := hashpages.Read(func(keys [][]byte) ([]replication.Held, error) {
		all, err := from.GetAll(ctx, keys, settledRead)
		states := make([]replication.Held, len(keys))
		for i, v := range all {
			if len(v.All) == 0 {
				continue
			}
			states[i] = replication.Held{Value: v.All[0], Version: v.Version}
			if expires := cli.ExpiryOf(v, 0); !expires.IsZero() {
				states[i].Expires = expires.UnixMilli()
			}
		}
		return states, err
	}, key)
	if single, ok := hashpages.FieldsOf(held.Value); ok {
		fields = single
	}
	slices.SortFunc(fields, func(a, b hashpages.Field) int { return bytes.Compare(a.Name, b.Name) })
	return fields, held, err
}

// writeHash stores a hash through a hashpages.Claim, so that the target never has a part of it. The
// target's sweeper removes the pages of the previous copy.
func (c *copier) writeHash(ctx context.Context, t *task, kind hashpages.Kind,
	fields []hashpages.Field) (err error) {
	var pairs []client.Pair
	// Pairs fails only if its callback does.
	_ = hashpages.Pairs(kind, t.key, fields, func(key, value []byte) error {
		pairs = append(pairs, client.Pair{Key: bytes.Clone(key), Value: bytes.Clone(value)})
		return nil
	})
	last := len(pairs) - 1
	root := client.TxnWrite{Key: t.key, Value: pairs[last].Value, Expires: t.want[0].expires}
	commit := client.Txn{
		Checks: []client.Check{{Key: t.key, If: client.IfRevision(t.target.revision)}}}
	if last > 0 { // otherwise the hash has shrunk, and fits into one value
		var claim *hashpages.Claim
		if claim, err = hashpages.NewClaim("", pairs[0].Value, time.Now()); err != nil {
			return err
		}
		defer func() {
			if err != nil {
				c.abandon(ctx, claim)
			}
		}()
		if err := c.writeParts(ctx, claim, pairs[1:last]); err != nil {
			return err
		}
		if root.Value, err = claim.Root(root.Value); err != nil {
			return err
		}
		commit.Checks = append(commit.Checks,
			client.Check{Key: claim.OwnerKey, If: client.IfValue(claim.Pending)})
		commit.Writes = []client.TxnWrite{{Key: claim.OwnerKey, Value: claim.Settled()}}
	}
	commit.Writes = append(commit.Writes, root)
	result, err := c.target.Transact(ctx, commit)
	if err == nil {
		t.target.revision = result.Writes[len(result.Writes)-1].Revision
	}
	return err
}

// abandon leaves the parts of a failed copy to the sweeper. A target that keeps refusing the root
// would otherwise accumulate the parts of every attempt until their claims end, which is also the
// only consequence of a failure here. The condition excludes a commit whose outcome is unknown.
func (c *copier) abandon(ctx context.Context, claim *hashpages.Claim) {
	_, _ = c.target.Transact(ctx, client.Txn{
		Checks: []client.Check{{Key: claim.OwnerKey, If: client.IfValue(claim.Pending)}},
		Writes: []client.TxnWrite{{Key: claim.OwnerKey, Value: claim.Settled()}}})
}

// writeParts writes the owner record of a new claim, and then the pages and blobs.
func (c *copier) writeParts(ctx context.Context, claim *hashpages.Claim,
	parts []client.Pair) error {
	_, err := c.target.Put(ctx, claim.OwnerKey, claim.Pending, client.WriteOptions{})
	if err != nil {
		return fmt.Errorf("store the pages of the hash: %w", err)
	}
	for i := range parts {
		_, suffix, _ := hashpages.ParsePart(parts[i].Key)
		parts[i].Key = claim.PartKey(suffix)
	}
	return c.target.PutAll(ctx, parts, client.WriteOptions{}, nil)
}
