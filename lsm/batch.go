package lsm

import (
	"encoding/binary"
	"math/rand/v2"

	"kvd/lsm/internal/memindex"
	"kvd/lsm/kv"
	"kvd/sstable"
)

// preparedBatch is a batch together with the memtable space that it needs.
type preparedBatch struct {
	*kv.Content
	seed       uint64 // determines the skip list heights of the entries
	nodeBytes  int64  // arena space of the entries
	towerBytes int64  // additional space if the entries are linked into the skip list
}

func prepareBatch(b *Batch) preparedBatch {
	w := preparedBatch{Content: kv.ContentOf(b)}
	w.computeSizes(rand.Uint64())
	return w
}

// computeSizes sets seed, nodeBytes and towerBytes.
func (w *preparedBatch) computeSizes(seed uint64) {
	w.seed = seed
	w.nodeBytes = memindex.NodeHeader*8*int64(w.Count) + 8*w.Words
	links := 0
	for i := range w.Count {
		links += memindex.HeightOf(seed, i)
	}
	w.towerBytes = 8 * int64(links)
}

// seal writes the batch header, after which Record is a complete WAL record.
func (w *preparedBatch) seal(base sstable.Seq) {
	binary.LittleEndian.PutUint64(w.Record, uint64(base))
	binary.LittleEndian.PutUint32(w.Record[8:], w.Count)
}
