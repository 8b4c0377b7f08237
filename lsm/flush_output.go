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

// isSeparable reports whether separating a value pays. Above half a block, it has a block of its
// own anyway, so reading it from a value file costs no more I/O or decompression. Its key is stored
// twice and must therefore be much smaller. An expiring value stays in the tree, whose SSTables
// record when their space can be reclaimed.
func isSeparable(k sstable.Key, value []byte, blockBytes int) bool {
	return k.Kind() == sstable.KindPut && len(value) > max(blockBytes/2, 8*len(k.User))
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
	keys, err := o.keys.Finish()
	if err != nil {
		return nil, err
	}
	added := []LevelTable{{Level: 0, Meta: &keys}}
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
	return added, o.keys.Sync()
}

func (o *flushOutput) abort() {
	o.keys.Abort()
	if o.values != nil {
		o.values.Abort()
	}
}
