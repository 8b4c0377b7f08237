package lsm

import (
	"bytes"
	"cmp"

	"golang.org/x/sync/errgroup"

	"kvd/compaction"
	"kvd/lsm/procs"
	"kvd/sstable"
)

// flushOutput writes the files of one flush: an SSTable for level 0, and value files if there are
// values to separate (see value_files.go).
//
// A queue or a trimmed log changes keys at both ends of the key range, and one SSTable for both
// ends would overlap all the data in between. For such a memtable, appendedAfter (flush.go)
// provides treeEnd, the largest key in all existing SSTables. The keys after it form a second
// SSTable, the field appended.
//
// That SSTable goes directly to the bottom level. Nothing can overlap it there, because only
// flushes and ingestions extend the key range of the tree, and they take turns. It must not go to
// level 0, which is ordered by sequence number: the two SSTables come from one memtable, so a merge
// there that includes only one of them would break that order.
type flushOutput struct {
	keys       *tableWriter // the SSTable for level 0
	appended   *tableWriter // nil until the first key after treeEnd
	valueFiles []*tableWriter

	treeEnd   []byte          // nil if all keys go to level 0
	hasKeys   bool            // the SSTable for level 0 has an entry
	cleared   sstable.Seq     // the flush omits what range tombstones up to this one delete
	separates bool            // large values go to value files
	isBehind  bool            // the memtable had to wait for an earlier flush
	values    []sstable.Entry // separated values for finish; they point into the memtable
	bytes     int             // total size of the separated values
	reference []byte          // buffer for the reference that replaces a separated value
}

// isSeparable reports whether separating a value is worthwhile. A scan may read one block for each
// separated value, and the key is stored twice, so the value must be large relative to both. An
// expiring value stays in the tree, whose SSTables record when their space can be reclaimed.
func isSeparable(k sstable.Key, value []byte, blockBytes int) bool {
	return k.Kind() == sstable.KindPut && len(value) > max(blockBytes/8, 8*len(k.User))
}

// add adds an entry, which must stay valid until finish returns.
func (o *flushOutput) add(k sstable.Key, value []byte) error {
	w, err := o.writerFor(k.User)
	if err != nil {
		return err
	}
	if !o.separates || !isSeparable(k, value, o.keys.db.opts.BlockBytes) {
		return w.Add(k, value)
	}

	o.values = append(o.values, sstable.Entry{Key: k, Value: value})
	o.bytes += len(value)
	o.reference = sstable.AppendReference(o.reference[:0], len(value))
	return w.Add(sstable.MakeKey(k.User, k.Seq(), sstable.KindReference), o.reference)
}

// writerFor returns the SSTable for the next entry.
func (o *flushOutput) writerFor(user []byte) (_ *tableWriter, err error) {
	if o.appended != nil {
		return o.appended, nil
	}

	isAppended := o.treeEnd != nil && bytes.Compare(user, o.treeEnd) > 0
	// If the flush has dropped all entries up to treeEnd as obsolete, one SSTable suffices.
	if isAppended && !o.hasKeys {
		o.treeEnd = nil
		isAppended = false
	}
	if !isAppended {
		o.hasKeys = true
		return o.keys, nil
	}

	o.appended, err = o.keys.db.createTable(compaction.NumLevels - 1)
	if err == nil {
		o.appended.Clear(o.cleared)
	}
	return o.appended, err
}

// finish completes and syncs the files. The SSTable for level 0 is the first result.
func (o *flushOutput) finish() ([]LevelTable, error) {
	ranges := o.valueRanges()
	for range ranges {
		w, err := o.keys.db.createTable(ValueLevel)
		if err != nil {
			return nil, err
		}
		o.valueFiles = append(o.valueFiles, w)
	}

	added := make([]LevelTable, 1+len(ranges))
	var group errgroup.Group
	for i, w := range o.valueFiles {
		group.Go(func() error {
			meta, err := o.writeValues(w, ranges[i])
			added[1+i] = LevelTable{Level: ValueLevel, Meta: &meta}
			return err
		})
	}

	// Complete the value files before the SSTable, because Salvage takes a complete SSTable as
	// proof that its whole flush was written.
	if err := group.Wait(); err != nil {
		return nil, err
	}

	keys, err := o.keys.Finish()
	if err != nil {
		return nil, err
	}

	added[0] = LevelTable{Level: 0, Meta: &keys}
	if o.appended == nil {
		return added, o.keys.Sync()
	}

	appended, err := o.appended.Finish()
	if err != nil {
		return nil, err
	}
	added = append(added, LevelTable{Level: compaction.NumLevels - 1, Meta: &appended})
	return added, cmp.Or(o.appended.Sync(), o.keys.Sync())
}

// seqRange is an inclusive range of sequence numbers.
type seqRange struct{ first, last sstable.Seq }

// minSplitBytes is the least data that justifies a second value file.
const minSplitBytes = 4 << 20

// valueRanges returns the sequence numbers of each value file. Compression on one processor limits
// the write rate, so a flush that has fallen behind writes two files at once.
func (o *flushOutput) valueRanges() []seqRange {
	if len(o.values) == 0 {
		return nil
	}
	first, last := sstable.SeqMax, sstable.Seq(0)
	for _, e := range o.values {
		first = min(first, e.Key.Seq())
		last = max(last, e.Key.Seq())
	}
	if !o.isBehind || first == last || o.bytes < minSplitBytes {
		return []seqRange{{first, last}}
	}
	middle := (first + last) / 2
	return []seqRange{{first, middle}, {middle + 1, last}}
}

// writeValues writes the values in r to w, and syncs it.
func (o *flushOutput) writeValues(w *tableWriter, r seqRange) (sstable.Meta, error) {
	var yielder procs.Yielder
	credit := flushYieldBytes
	for _, e := range o.values {
		if e.Key.Seq() < r.first || e.Key.Seq() > r.last {
			continue
		}
		if err := w.Add(e.Key, e.Value); err != nil {
			return sstable.Meta{}, err
		}
		credit -= len(e.Value)
		if credit < 0 {
			credit = flushYieldBytes
			yielder.Yield()
		}
	}

	meta, err := w.Finish()
	if err != nil {
		return sstable.Meta{}, err
	}
	return meta, w.Sync()
}

func (o *flushOutput) abort() {
	o.keys.Abort()
	if o.appended != nil {
		o.appended.Abort()
	}
	for _, w := range o.valueFiles {
		w.Abort()
	}
}
