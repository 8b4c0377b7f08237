package sstable

// Probe is a lookup in a cached block that is divided into three steps. Each step prefetches the
// memory of the next, so the CPU cache misses of several lookups overlap if their steps alternate.
// All steps must be in one read section of [Cache.Readers], and must be given the same key. The
// zero value finds nothing. (This type is unrelated to the probes of a Bloom filter.)
type Probe struct {
	r      *Reader
	number int    // of the block
	block  *block // nil until SearchBlock has found it
}

// PrefetchProbe starts loading the parts of the filter and of the index that a Probe for a key
// within the bounds of the table will need.
func (r *Reader) PrefetchProbe(user []byte) {
	r.filter.prefetch(Hash(user))
	if x := &r.index; len(x.groups) > 0 && len(user) >= len(x.prefix) {
		x.prefetchGroup(Head(user[len(x.prefix):]))
	}
}

// Probe takes the first step, which searches the index. It returns the zero Probe if the key is
// beyond the last block, or if the index is not in memory because the table is paged.
func (r *Reader) Probe(user []byte) Probe {
	if r.paged != nil {
		return Probe{}
	}
	number := r.index.find(user)
	if number == r.blocks {
		return Probe{}
	}

	r.prefetchBlock(number, searchPrefetchBytes)
	return Probe{r: r, number: number}
}

// SearchBlock takes the second step, which reads only the search table of the block; see the type
// block. If the block is not cached, the Probe finds nothing.
func (p *Probe) SearchBlock(user []byte) {
	if p.r == nil {
		return
	}
	b := p.r.cached(p.number)
	if b == nil || len(user) < int(b.prefix) {
		return
	}

	i := b.lowerBound(0, b.entries(), shortHead(user[b.prefix:])<<32)
	if i < b.entries() {
		p.block = b
		b.prefetchEntry(i)
	}
}

// Value takes the last step. Among the versions of the key whose sequence numbers do not exceed
// the argument at, it looks for the newest. If the block has that version and it is a put, Value
// returns its value, which points into the block. Otherwise the caller must use Get.
func (p *Probe) Value(user []byte, at Seq) (value []byte, ok bool) {
	if p.block == nil {
		return nil, false
	}
	i, isSameKey := p.block.find(user, uint64(at)<<8|0xff)
	if !isSameKey {
		return nil, false
	}
	_, trailer, value := p.block.entry(i)
	if Kind(trailer) != KindPut {
		return nil, false
	}

	p.r.cache.noteHit(p.block, readWait)
	return value, true
}
