package lsm

import (
	"encoding/binary"
	"math/rand/v2"

	"kvd/lsm/internal/memindex"
	"kvd/lsm/kv"
	"kvd/sstable"
)

// preparedBatch is a batch on its way into log and memtable.
type preparedBatch struct {
	*kv.Content
	seed       uint64 // of the heights of its entries in the skip list
	nodeBytes  int64  // the memtable space its entries take
	towerBytes int64  // and the links of a skip list
}

func prepareBatch(b *Batch) preparedBatch {
	w := preparedBatch{Content: kv.ContentOf(b)}
	w.computeSizes(rand.Uint64())
	return w
}

// computeSizes finds out how much space the entries take.
func (w *preparedBatch) computeSizes(seed uint64) {
	w.seed = seed
	w.nodeBytes = memindex.NodeHeader*8*int64(w.Count) + 8*w.Words
	links := 0
	for i := range w.Count {
		links += memindex.HeightOf(seed, i)
	}
	w.towerBytes = 8 * int64(links)
}

// seal writes the header; after it Record is the log record.
func (w *preparedBatch) seal(base sstable.Seq) {
	binary.LittleEndian.PutUint64(w.Record, uint64(base))
	binary.LittleEndian.PutUint32(w.Record[8:], w.Count)
}
