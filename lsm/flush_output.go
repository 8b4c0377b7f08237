package lsm

import "kvd/sstable"

// flushOutput writes the files of one flush: an SSTable for level 0, and a value file if there are
// values to separate.
type flushOutput struct {
	keys   *tableWriter
	values *tableWriter // nil until the first value is separated

	separates bool
	reference []byte // buffer
}

// isSeparable reports whether separating a value is worthwhile. A scan may read one block for each
// separated value, and the key is stored twice, so the value must be large relative to both. An
// expiring value stays in the tree, whose SSTables record when their space can be reclaimed.
func isSeparable(k sstable.Key, value []byte, blockBytes int) bool {
	return k.Kind() == sstable.KindPut && len(value) > max(blockBytes/8, 8*len(k.User))
}

func (o *flushOutput) add(k sstable.Key, value []byte) (err error) {
	db := o.keys.db
	if !o.separates || !isSeparable(k, value, db.opts.BlockBytes) {
		return o.keys.Add(k, value)
	}
	if o.values == nil {
		if o.values, err = db.createTable(ValueLevel); err != nil {
			return err
		}
	}
	if err := o.values.Add(k, value); err != nil {
		return err
	}
	o.reference = sstable.AppendReference(o.reference[:0], len(value))
	return o.keys.Add(sstable.MakeKey(k.User, k.Seq(), sstable.KindReference), o.reference)
}

// finish completes and syncs the files. The SSTable for level 0 is the first result.
func (o *flushOutput) finish() ([]LevelTable, error) {
	added := make([]LevelTable, 1, 2)
	// The values come first, because salvage takes a complete SSTable as proof of its flush.
	if o.values != nil {
		values, err := o.values.Finish()
		if err == nil {
			err = o.values.Sync()
		}
		if err != nil {
			return nil, err
		}
		added = append(added, LevelTable{Level: ValueLevel, Meta: &values})
	}
	keys, err := o.keys.Finish()
	if err != nil {
		return nil, err
	}
	added[0] = LevelTable{Level: 0, Meta: &keys}
	return added, o.keys.Sync()
}

func (o *flushOutput) abort() {
	o.keys.Abort()
	if o.values != nil {
		o.values.Abort()
	}
}
