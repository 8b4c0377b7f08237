package sstable

import (
	"bytes"
	"encoding/binary"
)

// Entry is an internal key with its value.
type Entry struct {
	Key   Key
	Value []byte
}

// Peek decodes entries that follow the current one into dst, and returns how many. It does not move
// m; see Skip. Decoding them in one loop is much cheaper than a call of Next for each.
//
// The result is a run of consecutive entries of m that need no further checks. Each is a put with a
// sequence number of at most seq, has a different user key than the entry before it, and is before
// the upper bound of its TableIter. The run is within one block and may end early, or be empty.
//
// The keys are stored in keys. The values are valid until the next move other than Skip. Peek may
// also overwrite the element of dst after the run.
func (m *Merge) Peek(dst []Entry, keys []byte, seq Seq) int {
	t := m.leader
	if t == nil {
		return 0
	}
	return t.block.decodeRun(dst, keys, t.entry, m.limit, seq)
}

// CanPeek is false if Peek would certainly return 0, as it does while the inputs alternate.
func (m *Merge) CanPeek() bool { return m.leader != nil }

// Skip moves to the nth entry that the preceding call of Peek returned, counting from 1. It counts
// as one move for the lifetime of keys.
func (m *Merge) Skip(n int) { m.leader.set(m.leader.entry + n) }

// decodeRun implements Peek for the entries after entry i whose search words are below limit.
func (b *block) decodeRun(dst []Entry, keys []byte, i int, limit uint64, seq Seq) int {
	le, prefix := binary.LittleEndian, int(b.prefix)
	dst = dst[:min(len(dst), b.entries()-i-1)]
	at := 0 // in keys
	for n := range dst {
		words := (*[24]byte)(b.searchTable[8*(i+n):]) // of the previous, this and the next entry
		word := le.Uint64(words[8:])
		if word >= limit || uint32(word>>32) == le.Uint32(words[4:]) && b.repeatsKey(i+n+1) {
			return n
		}
		start, end := int(uint32(word)), int(le.Uint32(words[16:]))
		e, decoded := &dst[n], false
		if prefix <= leadBytes && start+inlineEntryBytes <= len(b.data) &&
			at+leadBytes+maxInlineSuffix <= len(keys) {
			// Copies of constant size need no call. The next key overwrites the excess.
			stored := (*[inlineEntryBytes]byte)(b.data[start:])
			key := (*[leadBytes + maxInlineSuffix]byte)(keys[at:])
			code, width := uint64(stored[1]), 1
			if code >= 0x80 {
				code, width = shortUvarint(le.Uint64(stored[1:]))
			}
			if uint(width) <= 4 && stored[0] <= maxInlineSuffix {
				length := int(stored[0])
				*(*[leadBytes]byte)(key[:]) = b.lead
				le.PutUint64(key[prefix:], le.Uint64(stored[1+width:]))
				le.PutUint64(key[prefix+8:], le.Uint64(stored[9+width:]))
				e.Key.User = key[: prefix+length : prefix+length]
				e.Key.Trailer = (b.base+code>>3)<<8 | code&7
				e.Value = b.data[start+1+width+length : end : end]
				decoded = true
			}
		}
		if !decoded && !b.decodeEntry(e, keys[at:], i+n+1) {
			return n
		}
		if e.Key.Seq() > seq || e.Key.Kind() != KindPut {
			return n
		}
		at += len(e.Key.User)
	}
	return len(dst)
}

// decodeEntry sets e to entry i and stores its key in buf. It returns false if buf is too short.
func (b *block) decodeEntry(e *Entry, buf []byte, i int) bool {
	suffix, trailer, value := b.entry(i)
	length := int(b.prefix) + len(suffix)
	if length > len(buf) {
		return false
	}
	copy(buf[copy(buf, b.commonPrefix()):], suffix)
	*e = Entry{Key{User: buf[:length:length], Trailer: trailer}, value}
	return true
}

// repeatsKey reports whether entry i has the same user key as the entry before it.
func (b *block) repeatsKey(i int) bool {
	previous, _, _ := b.entry(i - 1)
	suffix, _, _ := b.entry(i)
	return bytes.Equal(previous, suffix)
}
