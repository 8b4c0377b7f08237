package replication

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/replication/internal/replica"
	"kvd/replication/version"
)

// A node by itself takes away what has expired as one of a cluster does: it finds it in the index,
// some time after it has become invisible, and does not trust a clock that has just jumped. There
// are no tombstones, for nobody else has seen the key.

// SweepChunkSize are those of a turn: writes wait while they are read again and written.
const SweepChunkSize = 64

// EmptyExpired purges expired values to reclaim their disk space, until ctx is done.
func (n *Node) EmptyExpired(ctx context.Context) {
	if !n.store.HasObjectLayout() {
		return
	}
	var clock clocks
	passed := func() int64 {
		now := Instant{Since: time.Since(n.started), WallMillis: time.Now().UnixMilli()}
		if clock.look(now); now.Since < clock.steady+clockGrace {
			return 0
		}
		return now.WallMillis
	}
	for done := int64(0); ; { // up to this minute
		minute := passed() / replica.MinuteMillis
		if minute != done && n.store.Sweep(ctx, passed) == nil { // else there may be room soon
			done = minute
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(emptyEvery):
		}
	}
}

var errClockBack = errors.New("the system clock was set back")

// Sweep takes away what has ended. Passed tells a time of day that has passed for certain, in ms
// since 1970, 0 if it does not know any.
func (p *Pairs) Sweep(ctx context.Context, passed func() int64) error {
	for d := replica.NewExpiryCursor(passed(), true); !d.IsDone(); {
		began := time.Now()
		if err := p.SweepChunk(ctx, d, SweepChunkSize, passed); err != nil {
			return err
		}
		late := time.Duration(passed()-d.Until) * time.Millisecond
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(replica.SweepPause(time.Since(began), late)):
		}
	}
	return nil
}

// SweepChunk takes away what has ended of the next objects that are due, at most so many.
func (p *Pairs) SweepChunk(ctx context.Context, d *replica.ExpiryCursor, most int,
	passed func() int64) error {
	entries, err := d.NextEntries(replica.EngineStore{DB: p.db}, most)
	if err != nil {
		return err
	}
	// If that takes a disk, no write waits for it. What an object store has that is away stays in
	// the index.
	entries = slices.DeleteFunc(entries, func(entry []byte) bool {
		return !d.Prefetch(replica.EngineStore{DB: p.db}, p.lower(entry[replica.ExpiryHeadBytes:]))
	})
	p.conversion.mu.Lock()
	defer p.conversion.mu.Unlock()
	if p.conversion.err != nil {
		return p.conversion.err
	}
	if passed() < d.Until { // values are written anew by another time
		return errClockBack
	}
	var b lsm.Batch
	to := convertingBatch{objectBatch: objectBatch{&b}, g: &p.conversion}
	emptied := uint64(0)
	for i, entry := range entries {
		key := entry[replica.ExpiryHeadBytes:]
		// It was written again.
		if i > 0 && bytes.Equal(key, entries[i-1][replica.ExpiryHeadBytes:]) {
			kv.DeleteUnder(&b, entry[:replica.ExpiryHeadBytes], key)
			continue
		}
		old, err := p.Object(key)
		if err != nil {
			continue // damage keeps no other value
		}
		kv.DeleteUnder(&b, entry[:replica.ExpiryHeadBytes], key)
		left := version.Object{Siblings: old.ValuesAt(d.Until)}
		if len(left.Siblings) < len(old.Siblings) { // else it was written again, or removed
			to.putValues(key, &old, &left)
			emptied++
		}
	}
	err = to.err
	if err == nil && b.Len() > 0 {
		err = p.db.ApplyContext(ctx, &b, lsm.NoSync)
	}
	if err == nil {
		p.expired.Add(emptied)
	}
	return err
}
