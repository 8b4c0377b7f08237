// Package simdisk is the disk of a simulated node: an in-memory replica.Store that loses unsynced
// writes in a crash, and can fill up, stall, fail or lose its object store. Only tests use it. It
// does not import package cluster, so a test can also open a single replica on the zero Disk.
package simdisk

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"sort"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Disk is an in-memory Store that may lose unsynced writes in a crash. Reads see Live, which is
// Durable plus the batches in Log. A sync moves batches from Log into Durable. A crash moves a
// random prefix of them there, and loses the rest.
type Disk struct {
	Number     uint64 // unique among all disks
	Live       Pairs
	Durable    Pairs
	Log        [][]Pair    // batches that are applied but not durable, oldest first
	base       int         // number of durable batches
	Full       bool        // every write fails, even one that may use reserved space
	Tries      int         // counts TryGet and TryApply calls; every seventh would block
	WouldBlock bool        // every TryGet and TryApply would block
	Cold       *Tier       // nil without an object store
	reserve    reserveFile // a preallocated file for one record; see reserve.go
	Space      Space       // the capacity and the speed of the disk; see space.go
	Failure    Failure     // injected defects; see failure.go

	Origin       lsm.Origin // the backup from which it was restored, if any
	IsUnusedCopy bool       // no node has started on it since that restore

	IngestBytes int     // if not 0, the size of an ingestion; see also Ingest
	Ingestions  int     // calls of Ingest
	Ingested    int     // pairs in ingested tables
	Mirror      *lsm.DB // a real engine for a test to inspect, or nil; gets all writes too

	// Unless they are nil, these observe each batch when it becomes visible, and durable.
	OnApply, OnDurable func(batch []Pair)
}

// Pair is a stored key and its value, or the deletion of a key.
type Pair struct {
	Key, Value []byte
	Deleted    bool
	entry      *treeEntry // set by checkTrees when it first sees the object
}

// treeEntry is what an object adds to the tree of its partition. Caching it keeps checkTrees from
// decoding and hashing the whole partition after every write.
type treeEntry struct {
	keyHash, hash uint64
}

// Pairs is a map ordered by key.
type Pairs []Pair

// Find returns the position at which key is, or would be inserted, and whether it is present.
func (s Pairs) Find(key []byte) (int, bool) {
	i := sort.Search(len(s), func(i int) bool { return bytes.Compare(s[i].Key, key) >= 0 })
	return i, i < len(s) && bytes.Equal(s[i].Key, key)
}

// Apply inserts, replaces or deletes a key.
func (s *Pairs) Apply(w Pair) {
	i, there := s.Find(w.Key)
	switch {
	case w.Deleted && there:
		*s = slices.Delete(*s, i, i+1)
	case w.Deleted: // the key is already absent
	case there:
		(*s)[i] = w
	default:
		*s = slices.Insert(*s, i, w)
	}
}

// Get appends the value of key to dst. It fails if the value is in an unavailable object store.
func (d *Disk) Get(dst, key []byte) ([]byte, error) {
	if _, there := d.Live.Find(key); there && d.Cold.isUnavailable(key) {
		return dst, lsm.ErrTierAway
	}
	return d.get(dst, key)
}

func (d *Disk) get(dst, key []byte) ([]byte, error) {
	if err := d.readError(key); err != nil {
		return dst, err
	}
	if i, there := d.Live.Find(key); there {
		return append(dst, d.Live[i].Value...), nil
	}
	return dst, lsm.ErrNotFound
}

// TryGet is Get, unless the read would block.
func (d *Disk) TryGet(dst, key []byte) (value []byte, done bool, err error) {
	if d.mustWait() || d.Cold.Has(key) {
		return dst, false, nil
	}
	value, err = d.Get(dst, key)
	return value, true, err
}

// TryApply is Apply, unless the write would block.
func (d *Disk) TryApply(b *lsm.Batch) (done bool, err error) {
	if d.mustWait() {
		return false, nil
	}
	return true, d.Apply(b)
}

func (d *Disk) mustWait() bool {
	d.Tries++
	return d.WouldBlock || d.Tries%7 == 0
}

// Apply makes a batch visible, but not durable.
func (d *Disk) Apply(b *lsm.Batch) error {
	if d.Mirror != nil {
		if err := d.Mirror.Apply(b, lsm.NoSync); err != nil {
			return err
		}
	}
	return d.apply(b)
}

func (d *Disk) apply(b *lsm.Batch) error {
	if err := b.Err(); err != nil {
		return err
	}
	if d.Failure.IsReadOnly {
		return lsm.ErrReadOnly
	}
	if d.Full {
		return lsm.ErrDiskFull
	}
	if err := d.checkSpace(b); err != nil {
		return err
	}

	var all []Pair
	b.Each(func(kind lsm.Kind, key, value []byte) bool {
		if kind == lsm.KindDeleteRange {
			for _, w := range d.Between(key, value) {
				all = append(all, Pair{Key: w.Key, Deleted: true})
			}
			return true
		}
		all = append(all, Pair{Key: bytes.Clone(key), Value: bytes.Clone(value),
			Deleted: kind == lsm.KindDelete})
		return true
	})

	for _, w := range all {
		d.Live.Apply(w)
		d.Cold.Written(w.Key)
	}

	d.Log = append(d.Log, all)
	d.checkTrees(all)
	if d.OnApply != nil {
		d.OnApply(all)
	}
	return nil
}

// Ingest writes the tables that build produces, and the batch that overlay puts on top of them, as
// one durable batch. Unless IngestBytes is set, every fifth call fails after the overlay, as if the
// manifest could not be written.
func (d *Disk) Ingest(build func(replica.TableWriter) error, overlay func(*lsm.Batch) error) error {
	var t tableWriter
	var above lsm.Batch
	if err := build(&t); err != nil {
		return err
	}
	if err := overlay(&above); err != nil {
		return err
	}

	d.Ingestions++
	if d.Ingestions%5 == 0 && d.IngestBytes == 0 {
		return lsm.ErrDiskFull
	}

	if d.Mirror != nil {
		if err := t.ingestInto(d.Mirror, &above); err != nil {
			return err
		}
	}

	pairs := t.batch.Len()
	appendBatch(&t.batch, &above)
	if err := d.apply(&t.batch); err != nil {
		return err
	}
	d.Ingested += pairs
	return d.Sync(lsm.Sync)
}

func appendBatch(to, from *lsm.Batch) {
	from.Each(func(kind lsm.Kind, key, value []byte) bool {
		if kind == lsm.KindDelete {
			to.Delete(key)
		} else {
			to.Put(key, value)
		}
		return true
	})
}

// IngestLimits are small enough for the few keys of a simulation, and differ between disks.
func (d *Disk) IngestLimits(isBusy bool) replica.IngestLimits {
	l := replica.IngestLimits{MinBytes: int(d.Number%3) * 40, TargetBytes: 100 << (d.Number % 4),
		Wait: time.Second}
	if d.IngestBytes > 0 {
		l.MinBytes = d.IngestBytes / 8
		l.TargetBytes = d.IngestBytes
	} else if isBusy {
		l.TargetBytes *= 2
	}
	return l
}

// tableWriter is the TableWriter of a Disk.
type tableWriter struct {
	batch lsm.Batch
	last  string
	ends  []string // the last key of each table
}

func (t *tableWriter) Put(key, value []byte) error {
	if string(key) <= t.last {
		panic(fmt.Sprintf("the ingested key %q follows %q", key, t.last))
	}
	t.batch.Put(key, value)
	t.last = string(key)
	return nil
}

func (t *tableWriter) EndTable() error {
	t.ends = append(t.ends, t.last)
	return nil
}

// ingestInto ingests the same tables into db.
func (t *tableWriter) ingestInto(db *lsm.DB, overlay *lsm.Batch) error {
	return db.Ingest(context.Background(), nil, lsm.IngestOptions{
		Build: func(w lsm.IngestWriter) (err error) {
			t.batch.Each(func(_ lsm.Kind, key, value []byte) bool {
				err = w.Put(key, value)
				if slices.Contains(t.ends, string(key)) {
					err = w.EndTable()
				}
				return err == nil
			})
			return err
		},
		Overlay: func(b *lsm.Batch, _ func([]byte) ([]byte, error)) error {
			appendBatch(b, overlay)
			return nil
		},
	})
}

// checkTrees checks that the stored Merkle trees, if they are valid, match the stored objects. It
// runs after every write, because a crash can happen after any of them.
func (d *Disk) checkTrees(written []Pair) {
	// Without a readable record of their state, there are no valid trees to check.
	record, err := d.Get(nil, replica.TreeStateKey)
	if err != nil {
		return
	}

	last := ring.Partition(ring.Partitions)
	for _, w := range written {
		part, _, isObject := replica.ObjectKey(w.Key)
		if !isObject || part == last {
			continue
		}

		last = part
		// The record begins with a format byte and treeState.since, which valid trees must match.
		kept := replica.ReadTrees(d, replica.TreeKey(part), binary.BigEndian.Uint32(record[1:]))
		if len(kept) == 0 {
			continue
		}

		var objects, leaves ring.Tree
		if kept[0].Tree != nil {
			leaves = *kept[0].Tree
		}

		stored := d.Between(replica.DataRange(part))
		for i := range stored {
			w := &stored[i]
			if w.entry == nil {
				key := w.Key[replica.DataHeadBytes:]
				o, err := version.DecodeObject(w.Value)
				if err != nil {
					return // a test has corrupted the object
				}
				w.entry = &treeEntry{ring.KeyHash(key), replica.EntryHashOf(key, &o)}
			}
			objects.Update(ring.LeafOf(w.entry.keyHash), 0, w.entry.hash)
		}

		if objects != leaves {
			panic(fmt.Sprintf("the stored Merkle tree of partition %d does not match its objects",
				part))
		}
	}
}

// Mark returns the position after the last applied batch.
func (d *Disk) Mark() int { return d.base + len(d.Log) }

// DurableTo makes all batches before a result of Mark durable.
func (d *Disk) DurableTo(mark int) {
	for d.base < mark && len(d.Log) > 0 {
		for _, w := range d.Log[0] {
			d.Durable.Apply(w)
		}
		if d.OnDurable != nil {
			d.OnDurable(d.Log[0])
		}
		d.Log = d.Log[1:]
		d.base++
	}
}

// Sync makes all applied batches durable at once. Only work that syncs inline calls it, such as
// raising the incarnation. All other writes become durable after a delay that the simulator
// chooses.
func (d *Disk) Sync(lsm.Durability) error {
	if d.Failure.IsReadOnly {
		return errFailedSync
	}
	d.DurableTo(d.Mark())
	return nil
}

// Iter iterates over a snapshot of a key range.
func (d *Disk) Iter(lower, upper []byte) replica.StoreIter {
	return d.iterate(slices.Clone(d.Between(lower, upper)))
}

// ReverseIter is Iter in descending order.
func (d *Disk) ReverseIter(lower, upper []byte) replica.StoreIter {
	pairs := slices.Clone(d.Between(lower, upper))
	slices.Reverse(pairs)
	return d.iterate(pairs)
}

// iterate returns an iterator that ends, with an error, before the first pair that cannot be read.
func (d *Disk) iterate(pairs Pairs) replica.StoreIter {
	it := &iterator{pairs: pairs, cold: d.Cold}
	for i, w := range pairs {
		it.err = d.readError(w.Key)
		if d.Cold.isUnavailable(w.Key) {
			it.err = lsm.ErrTierAway
		}
		if it.err != nil {
			it.pairs = pairs[:i]
			break
		}
	}
	return it
}

// Between returns the part of Live in a key range. A nil upper bound means no bound.
func (d *Disk) Between(lower, upper []byte) Pairs {
	from, _ := d.Live.Find(lower)
	to := len(d.Live)
	if upper != nil {
		to, _ = d.Live.Find(upper)
	}
	return d.Live[from:max(from, to)]
}

type iterator struct {
	pairs Pairs
	next  int
	err   error // reported after the last pair
	cold  *Tier
}

func (it *iterator) Next() bool    { it.next++; return it.next <= len(it.pairs) }
func (it *iterator) Key() []byte   { return it.pairs[it.next-1].Key }
func (it *iterator) Value() []byte { return it.pairs[it.next-1].Value }

func (it *iterator) Close() error {
	if it.next > len(it.pairs) {
		return it.err
	}
	return nil
}

// Crash keeps the durable batches and a random prefix of the others.
func (d *Disk) Crash(rng *rand.Rand) {
	d.DurableTo(d.base + rng.IntN(len(d.Log)+1))
	d.Log = nil
	d.Live = slices.Clone(d.Durable)
	d.Full = false
	d.Failure = Failure{}
}

// Object returns the decoded object of key, or the zero Object if there is none.
func (s Pairs) Object(part ring.Partition, key []byte) version.Object {
	i, there := s.Find(replica.AppendDataKey(nil, part, key))
	if !there {
		return version.Object{}
	}
	o, err := version.DecodeObject(s[i].Value)
	if err != nil {
		panic(err)
	}
	return o
}
