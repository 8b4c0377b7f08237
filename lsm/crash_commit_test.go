package lsm

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"kvd/lsm/ingest"
	"kvd/lsm/internal/walfile"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// commitPath is the API through which a crash test or fault test commits a set of writes.
type commitPath uint8

const (
	viaApply commitPath = iota
	viaTxn
	viaIngest
	viaOverlay // Ingest with an Overlay
	commitPaths
)

func (p commitPath) String() string {
	return [...]string{"batch", "transaction", "ingestion", "ingestion with an overlay"}[p]
}

func (p commitPath) ingests() bool { return p == viaIngest || p == viaOverlay }

const externalDir = "ext"

// buildExternal writes one external table for each group of writes. The value absent is a deletion.
func buildExternal(disk *vfs.Mem, dir string, groups ...map[string]string) (paths []string, err error) {
	for _, writes := range groups {
		b, err := ingest.NewBuilder(dir, ingest.Options{FS: disk, BlockBytes: 256})
		if err != nil {
			return paths, err
		}
		for _, key := range slices.Sorted(maps.Keys(writes)) { // Finish reports the first error
			if writes[key] == absent {
				_ = b.Delete([]byte(key))
			} else {
				_ = b.Put([]byte(key), []byte(writes[key]))
			}
		}
		built, err := b.Finish()
		if err != nil {
			return paths, err
		}
		paths = append(paths, built...)
	}
	return paths, nil
}

// copyToTxn repeats the writes of b in tx.
func copyToTxn(tx *Txn, b *Batch) (err error) {
	b.Each(func(kind kv.Kind, key, value []byte) bool {
		switch kind {
		case kv.KindDeleteRange:
			err = tx.DeleteRange(key, value)
		case kv.KindDelete:
			err = tx.Delete(key)
		case kv.KindExpiring:
			value, at := kv.SplitExpiry(value)
			err = tx.PutExpiring(key, value, time.Unix(0, at))
		default:
			err = tx.Put(key, value)
		}
		return err == nil
	})
	return err
}

// transact commits ops in a transaction that first reads the key read. settle checks that the value
// was still current at the commit. Without ops, what it has read must get the durability d.
func (h *crashHistory) transact(db *DB, read int, ops []crashOp, d Durability, managed bool) error {
	h.txnMu.Lock()
	defer h.txnMu.Unlock()
	c := &crashCommit{Ops: ops, Ticket: h.tickets.Add(1), Path: viaTxn}
	var record []byte // the commit stores its sequence number here
	var snapshot sstable.Seq
	fn := func(tx *Txn) error {
		value, err := tx.Get([]byte(crashKeys[read]))
		c.Read, snapshot = &crashOp{Key: read, Value: string(value)}, tx.snap.seq
		if errors.Is(err, ErrNotFound) {
			c.Read.Value = absent
		} else if err != nil {
			return err
		}
		err = copyToTxn(tx, crashBatch(ops))
		record = kv.ContentOf(tx.sets.writes.Writes()).Record
		return err
	}
	h.running[viaTxn].Add(1)
	defer h.running[viaTxn].Add(-1)
	var err error
	if managed {
		err = db.UpdateContext(context.Background(), d, fn)
	} else if err = commitOnce(db, d, fn); errors.Is(err, ErrConflict) {
		return nil // the history lacks these writes, so the database must lack them too
	}
	if err != nil {
		return err
	}
	if len(ops) == 0 {
		h.acknowledge(snapshot, d)
		return nil
	}
	return h.logged(c, record, d)
}

// commitOnce runs fn in a transaction that is not retried.
func commitOnce(db *DB, d Durability, fn func(*Txn) error) error {
	tx, err := db.Begin(true)
	if err != nil {
		return err
	}
	defer tx.Discard()
	if err := fn(tx); err != nil {
		return err
	}
	return tx.Commit(d)
}

// logged adds c, which was committed as the WAL record, to the history.
func (h *crashHistory) logged(c *crashCommit, record []byte, d Durability) error {
	_, first, _, err := walfile.OpenBatch(record)
	if err != nil {
		return err
	}
	c.First, c.Last = first, first+sstable.Seq(len(c.Ops))-1
	h.add(c)
	h.acknowledge(c.Last, d)
	return nil
}

// ingest ingests two or three tables with puts and deletes. Other commits may run concurrently,
// but no other ingestion. The tables are built directly on disk, where they add no crash points.
func (h *crashHistory) ingest(db *DB, disk *vfs.Mem, r *rand.Rand, path commitPath) error {
	c := &crashCommit{Ticket: h.tickets.Add(1), Path: path}
	draw := func(key int, remove bool) crashOp {
		op := crashOp{Key: key, Value: absent}
		if !remove {
			op.Value = fmt.Sprintf("ingested %x %*s", r.Uint64(), r.IntN(300), "")
		}
		return op
	}
	groups := make([]map[string]string, 2+r.IntN(4)/3)
	width := 2 + r.IntN(len(crashKeys)/len(groups)-1)
	lo := r.IntN(len(crashKeys) - width*len(groups) + 1)
	for i := range groups {
		groups[i] = map[string]string{}
		for n, offset := range r.Perm(width)[:2+r.IntN(width-1)] {
			op := draw(lo+i*width+offset, n%3 == 1)
			c.Ops, groups[i][crashKeys[op.Key]] = append(c.Ops, op), op.Value
		}
	}
	paths, err := buildExternal(disk, externalDir, groups...)
	if err != nil {
		return err
	}
	o := IngestOptions{SkipChecksums: r.IntN(2) == 0}
	if path == viaOverlay {
		// The overlay deletes a put of the tables, replaces a deletion, and writes any other key.
		above := []crashOp{
			draw(c.Ops[0].Key, true), draw(c.Ops[1].Key, false), draw(r.IntN(len(crashKeys)), false),
		}
		c.Ops = append(c.Ops, above...)
		o.Overlay = func(b *Batch, _ func([]byte) ([]byte, error)) error {
			addCrashOps(b, above, time.Time{})
			return nil
		}
	}
	// Concurrent writers use far fewer numbers than the gap. c.First is therefore above all earlier
	// commits and not above the tables, and c.Last is not below them. settle makes both exact.
	c.First = db.published.Seq() + ingestSeqGap
	h.running[path].Add(1)
	defer h.running[path].Add(-1)
	if err := db.Ingest(context.Background(), paths, o); err != nil {
		return err
	}
	c.Last = db.published.Seq()
	h.add(c)
	h.acknowledge(c.First, Sync)
	return nil
}
