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
	omitted int64 // sum of stagedEntry.omitted
	minSeq  uint64
	maxSeq  uint64

	// runStart is the first entry of the last run, in which each further key shares more than
	// longPrefixBytes with the key before it. See Writer.splitBeforeRun.
	runStart int
	lastKey  []byte // the last key, if its prefix was omitted
}

// stagedEntry describes one entry in blockWriter.staged.
type stagedEntry struct {
	trailer              uint64 // sequence number << 8 | kind
	keyBytes, entryBytes uint32 // of the key, and of key and value; both include omitted
	omitted              uint32 // leading key bytes that are not staged; the first key has them
}

func (b *blockWriter) reset() {
	b.staged = b.staged[:0]
	b.entries = b.entries[:0]
	b.omitted = 0
}

// fixedEntryBytes is the usual size of an entry's end offset and of the length of its suffix.
const fixedEntryBytes = 2 + 1

// sizeWith estimates the payload size after adding an entry whose key and value total entryBytes,
// where common is the length of the prefix that its key shares with the previous key. The prefix is
// stored once and removed from every entry. Each sequence code, the varint with an entry's sequence
// number and kind, is assumed to be as long as the longest.
func (b *blockWriter) sizeWith(trailer uint64, entryBytes, common int) int64 {
	seq := trailer >> 8
	n := len(b.entries) + 1
	prefix := min(b.prefix, common)
	codeBytes := uvarintLen((max(b.maxSeq, seq) - min(b.minSeq, seq)) << 3)
	return int64(blockHeaderBytes+prefix+len(b.staged)+entryBytes) + b.omitted +
		int64(n)*int64(fixedEntryBytes+codeBytes-prefix)
}

// size estimates the current payload size in the same way as sizeWith.
func (b *blockWriter) size() int {
	if len(b.entries) == 0 {
		return 0
	}
	codeBytes := uvarintLen((b.maxSeq - b.minSeq) << 3)
	return blockHeaderBytes + b.prefix + len(b.staged) +
		int(b.omitted+int64(len(b.entries))*int64(fixedEntryBytes+codeBytes-b.prefix))
}

// add appends an entry. common is the length of the prefix that its key shares with the key before
// it. It returns the copy of the key, valid until the next call.
func (b *blockWriter) add(k Key, value []byte, common int) []byte {
	seq := k.Trailer >> 8
	if len(b.entries) == 0 {
		b.prefix = min(len(k.User), 0xffff) // the header stores its length as a u16
		b.minSeq = seq
		b.maxSeq = seq
		b.runStart = 0
	} else {
		b.prefix = min(b.prefix, common)
		b.minSeq, b.maxSeq = min(b.minSeq, seq), max(b.maxSeq, seq)
		if common <= longPrefixBytes {
			b.runStart = len(b.entries)
		} else if b.prefix > longPrefixBytes {
			return b.addSuffix(k, value)
		}
	}

	start := len(b.staged)
	b.staged = append(append(b.staged, k.User...), value...)
	b.entries = append(b.entries, stagedEntry{
		trailer:    k.Trailer,
		keyBytes:   uint32(len(k.User)),
		entryBytes: uint32(len(k.User) + len(value)),
	})
	return b.staged[start : start+len(k.User)]
}

// addSuffix stages an entry without the common prefix, and returns a copy of its whole key.
func (b *blockWriter) addSuffix(k Key, value []byte) []byte {
	b.staged = append(append(b.staged, k.User[b.prefix:]...), value...)
	b.entries = append(b.entries, stagedEntry{trailer: k.Trailer, keyBytes: uint32(len(k.User)),
		entryBytes: uint32(len(k.User) + len(value)), omitted: uint32(b.prefix)})
	b.omitted += int64(b.prefix)
	b.lastKey = append(b.lastKey[:0], k.User...)
	return b.lastKey
}

// all yields the staged entries. Each key is valid until the next one is yielded.
func (b *blockWriter) all(yield func(k Key, value []byte) bool) {
	rest := b.staged
	for _, e := range b.entries {
		key := e.keyBytes - e.omitted
		full := e.entryBytes - e.omitted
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

	// Compute the exact size, which determines the width of the end offsets.
	width := 2
	flags := byte(0)
	size := header + 2*n
	for i := range b.entries {
		e := &b.entries[i]
		size += int(e.entryBytes) - prefix + b.overhead(e)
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
	end := header + width*n // of what has been written to out
	at := 0                 // in staged
	for i := range b.entries {
		e := &b.entries[i]
		end += binary.PutUvarint(out[end:], uint64(int(e.keyBytes)-prefix))
		end += binary.PutUvarint(out[end:], (e.trailer>>8-b.minSeq)<<3|e.trailer&7)

		// The prefix may have shrunk since the entry was staged without it. The bytes that no
		// longer belong to it come from the first key.
		from := at + prefix
		if e.omitted > 0 {
			end += copy(out[end:], b.staged[prefix:e.omitted])
			from = at
		}
		at += int(e.entryBytes - e.omitted)
		end += copy(out[end:], b.staged[from:at])

		if width == 2 {
			le.PutUint16(ends[2*i:], uint16(end))
		} else {
			le.PutUint32(ends[4*i:], uint32(end))
		}
	}

	return p
}

// overhead returns the bytes of the two varints of e.
func (b *blockWriter) overhead(e *stagedEntry) int {
	return uvarintLen(uint64(int(e.keyBytes)-b.prefix)) +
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
