package steady

import (
	"strings"
	"sync/atomic"
	"time"

	"kvd/compaction"
	"kvd/lsm"
	"kvd/lsm/vfs"
)

// KVD is kvd's engine on a file system in memory.
type KVD struct {
	db      *lsm.DB
	options lsm.Options
	written atomic.Int64 // bytes written to SSTables, unlike the metrics also during Open and Close
}

// OpenKVD opens an empty database whose default sizes of memtables, levels and tables are divided
// by scale. The block cache has a fixed size, and the background scrub is disabled.
func OpenKVD(scale int) (_ *KVD, err error) {
	s := uint64(scale)
	k := &KVD{options: lsm.Options{MemtableBytes: int64(64 << 20 / s),
		CacheBytes: 1 << 20, ScrubPeriod: -1,
		Compaction: compaction.Config{BaseBytes: 256 << 20 / s, TableBytes: 8 << 20 / s}}}
	disk := vfs.NewMem()
	disk.SetCapacity(1 << 40) // some decisions depend on the free space
	k.options.FS = vfs.NewFault(disk, func(op vfs.Op) error {
		if op.Kind == vfs.OpWriteAt && strings.HasSuffix(op.Name, ".sst") {
			k.written.Add(op.Len)
		}
		return nil
	})
	k.db, err = lsm.Open("data", k.options)
	return k, err
}

// reopen closes and opens the database, as the next run of a program does.
func (k *KVD) reopen() (err error) {
	if err := k.Close(); err != nil {
		return err
	}
	db, err := lsm.Open("data", k.options)
	if err == nil {
		k.db = db
	}
	return err
}

// Close closes the database.
func (k *KVD) Close() error { return k.db.Close() }

// Put implements Engine.
func (k *KVD) Put(key, value []byte, ttl time.Duration) error {
	if ttl > 0 {
		return k.db.PutExpiring(key, value, time.Now().Add(ttl), lsm.NoSync)
	}
	return k.db.Put(key, value, lsm.NoSync)
}

// Delete implements Engine.
func (k *KVD) Delete(key []byte) error { return k.db.Delete(key, lsm.NoSync) }

// DeleteRange implements Engine.
func (k *KVD) DeleteRange(lower, upper []byte) error {
	return k.db.DeleteRange(lower, upper, lsm.NoSync)
}

// Get implements Engine.
func (k *KVD) Get(key []byte) error {
	_, err := k.db.Get(key)
	return err
}

// SeekGE implements Engine.
func (k *KVD) SeekGE(key []byte) error {
	it := k.db.NewIter(lsm.IterOptions{})
	it.SeekGE(key)
	return it.Close()
}

// Flush implements Engine.
func (k *KVD) Flush() error { return k.db.Flush() }

// Stats implements Engine. Each table of L0 is a sorted run, and so is each other level that has
// tables. The loop counts one run per level, so Runs starts with the further tables of L0.
func (k *KVD) Stats() Stats {
	m := k.db.Metrics()
	s := Stats{IsBusy: m.MemtablesFrozen+m.CompactionsRunning > 0 || m.CompactionDebtBytes > 0,
		Written: float64(k.written.Load()),
		Blocks:  float64(m.Cache.Hits + m.Cache.Misses),
		Runs:    float64(max(m.Levels[0].Tables-1, 0))}
	for _, l := range m.Levels {
		s.Stored += float64(l.Bytes)
		s.Runs += float64(min(l.Tables, 1))
	}
	return s
}
