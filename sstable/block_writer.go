package sstable

import (
	"encoding/binary"
)

// blockWriter builds one data block. It stages keys and values in a buffer, because the common
// prefix to remove from the keys is known only when the block is complete.
//
// A long common prefix is staged only with the first key. Otherwise a block of 1 MiB whose keys
// share 64 KiB would need gigabytes.
type blockWriter struct {
	staged  []byte // key, value, key, value, ...
	entries []stagedEntry
	prefix  int   // common prefix of all keys
	omitted int64 // sum over entries
	minSeq  uint64
	maxSeq  uint64

	run     int    // each entry after this one shares a long prefix with the entry before it
	lastKey []byte // the last key, if its prefix was omitted
}

type stagedEntry struct {
	trailer   uint64
	key, full uint32 // length of the key, and of key and value
	omitted   uint32 // leading bytes of the key that are not staged; they equal the first key's
}

func (b *blockWriter) reset() {
	b.staged = b.staged[:0]
	b.entries = b.entries[:0]
	b.omitted = 0
}

// sizeWith estimates the payload size after adding an entry whose key and value total full bytes,
// and whose key shares common bytes with the previous key.
func (b *blockWriter) sizeWith(trailer uint64, full, common int) int64 {
	seq := trailer >> 8
	n := len(b.entries) + 1
	prefix := min(b.prefix, common)
	delta := uvarintLen((max(b.maxSeq, seq) - min(b.minSeq, seq)) << 3)
	return int64(blockHeaderBytes+prefix+len(b.staged)+full) + b.omitted +
		int64(n)*int64(3+delta-prefix)
}

// size estimates the current payload size in the same way as sizeWith.
func (b *blockWriter) size() int {
	if len(b.entries) == 0 {
		return 0
	}
	delta := uvarintLen((b.maxSeq - b.minSeq) << 3)
	return blockHeaderBytes + b.prefix + len(b.staged) +
		int(b.omitted+int64(len(b.entries))*int64(3+delta-b.prefix))
}

// add appends an entry whose key shares common bytes with the key before it. It returns the copy of
// the key, valid until the next call.
func (b *blockWriter) add(k Key, value []byte, common int) []byte {
	seq := k.Trailer >> 8
	if len(b.entries) == 0 {
		b.prefix = min(len(k.User), 0xffff)
		b.minSeq = seq
		b.maxSeq = seq
		b.run = 0
	} else {
		b.prefix = min(b.prefix, common)
		b.minSeq, b.maxSeq = min(b.minSeq, seq), max(b.maxSeq, seq)
		if common <= longPrefixBytes {
			b.run = len(b.entries)
		} else if b.prefix > longPrefixBytes {
			return b.addSuffix(k, value)
		}
	}

	start := len(b.staged)
	b.staged = append(append(b.staged, k.User...), value...)
	b.entries = append(b.entries, stagedEntry{
		trailer: k.Trailer, key: uint32(len(k.User)), full: uint32(len(k.User) + len(value)),
	})
	return b.staged[start : start+len(k.User)]
}

// addSuffix stages an entry without the common prefix, and returns a copy of its whole key.
func (b *blockWriter) addSuffix(k Key, value []byte) []byte {
	b.staged = append(append(b.staged, k.User[b.prefix:]...), value...)
	b.entries = append(b.entries, stagedEntry{trailer: k.Trailer, key: uint32(len(k.User)),
		full: uint32(len(k.User) + len(value)), omitted: uint32(b.prefix)})
	b.omitted += int64(b.prefix)
	b.lastKey = append(b.lastKey[:0], k.User...)
	return b.lastKey
}

// all yields the staged entries. Each key is valid until the next one is yielded.
func (b *blockWriter) all(yield func(k Key, value []byte) bool) {
	rest := b.staged
	for _, e := range b.entries {
		key := e.key - e.omitted
		full := e.full - e.omitted
		b.lastKey = append(append(b.lastKey[:0], b.staged[:e.omitted]...), rest[:key]...)
		if !yield(Key{b.lastKey, e.trailer}, rest[key:full]) {
			return
		}
		rest = rest[full:]
	}
}

// append appends the payload of the block: see the package comment.
func (b *blockWriter) append(p []byte) []byte {
	le := binary.LittleEndian
	start := len(p)
	n := len(b.entries)
	prefix := b.prefix
	header := blockHeaderBytes + prefix
	width := 2
	flags := byte(0)
	size := header + 2*n
	at := 0
	for i := range b.entries {
		e := &b.entries[i]
		size += int(e.full) - prefix + b.overhead(e)
	}

	if size > 0xffff {
		width = 4
		flags = offsetsWide
		size += 2 * n
	}

	p = grow(p, size)
	out := p[start:]
	le.PutUint32(out, uint32(n))
	le.PutUint16(out[4:], uint16(prefix))
	out[6] = flags
	out[7] = 0
	le.PutUint64(out[8:], b.minSeq)
	copy(out[blockHeaderBytes:], b.staged[:prefix])
	ends := out[header : header+width*n]
	w := header + width*n
	for i := range b.entries {
		e := &b.entries[i]
		w += binary.PutUvarint(out[w:], uint64(int(e.key)-prefix))
		w += binary.PutUvarint(out[w:], (e.trailer>>8-b.minSeq)<<3|e.trailer&7)
		from := at + prefix
		if e.omitted > 0 { // the prefix only shrinks, so it is at most e.omitted
			w += copy(out[w:], b.staged[prefix:e.omitted])
			from = at
		}

		at += int(e.full - e.omitted)
		w += copy(out[w:], b.staged[from:at])
		if width == 2 {
			le.PutUint16(ends[2*i:], uint16(w))
		} else {
			le.PutUint32(ends[4*i:], uint32(w))
		}
	}

	return p
}

// overhead returns the bytes of the two varints of e.
func (b *blockWriter) overhead(e *stagedEntry) int {
	return uvarintLen(uint64(int(e.key)-b.prefix)) +
		uvarintLen((e.trailer>>8-b.minSeq)<<3|e.trailer&7)
}

// grow extends p by n bytes with unspecified contents. The spare capacity is bounded, because a
// large value has a block of its own and would otherwise take three times its size.
func grow(p []byte, n int) []byte {
	if cap(p)-len(p) < n {
		p = append(make([]byte, 0, len(p)+n+min(2*cap(p)+64, writeChunkBytes)), p...)
	}
	return p[:len(p)+n]
}
