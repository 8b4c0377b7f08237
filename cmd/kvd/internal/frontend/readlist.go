package frontend

import (
	"bytes"
	"hash/maphash"

	"kvd/replication/ring"
)

// ReadList has the distinct keys of some commands that only read. A cluster fetches them together,
// and then runs the commands in one pass; see Batch.ListReads.
type ReadList struct {
	Keys [][]byte
	// HasRepeatedTag means that different keys have the same hash tag. Their reads must appear to
	// happen in order.
	HasRepeatedTag bool

	// The executor sets these. IsOrdered means that the reads keep their order, and IsSnapshot that
	// they are of one moment too. An ordered list is a snapshot if its bucket has any.
	MaxKeys               int
	IsOrdered, IsSnapshot bool

	// indexes has the first key of each hash tag under the hash of that tag, and every other key
	// under its own hash. A collision can only make a key unknown.
	indexes map[uint64]int32
	buffer  []byte // is never overwritten, because the node may keep a key after its response
}

var readListSeed = maphash.MakeSeed()

// Add lists the key that consists of prefix and name, unless the list is full.
func (l *ReadList) Add(prefix, name []byte) (ok bool) {
	if len(l.Keys) >= l.MaxKeys {
		return false
	}
	if size := len(prefix) + len(name); size > cap(l.buffer)-len(l.buffer) {
		const chunkBytes = 2 << 10
		l.buffer = make([]byte, 0, max(size, chunkBytes))
	}
	at := len(l.buffer)
	l.buffer = append(append(l.buffer, prefix...), name...)
	l.AddKey(l.buffer[at:len(l.buffer):len(l.buffer)])
	return true
}

// AddKey lists a key whose bytes never change.
func (l *ReadList) AddKey(key []byte) {
	i, hash, isRepeatedTag := l.lookUp(key)
	l.HasRepeatedTag = l.HasRepeatedTag || isRepeatedTag
	if i >= 0 {
		return
	}
	if l.indexes == nil {
		l.indexes = map[uint64]int32{}
	}
	l.indexes[hash] = int32(len(l.Keys))
	l.Keys = append(l.Keys, key)
}

// Index returns the position of a key in Keys, or -1.
func (l *ReadList) Index(key []byte) int {
	i, _, _ := l.lookUp(key)
	return i
}

// lookUp also returns the hash under which the key belongs in l.indexes.
func (l *ReadList) lookUp(key []byte) (index int, hash uint64, isRepeatedTag bool) {
	hash = maphash.Bytes(readListSeed, ring.Tag(key))
	i, isTaken := l.indexes[hash]
	if isRepeatedTag = isTaken && !bytes.Equal(l.Keys[i], key); isRepeatedTag {
		hash = ^maphash.Bytes(readListSeed, key)
		i, isTaken = l.indexes[hash]
		isTaken = isTaken && bytes.Equal(l.Keys[i], key)
	}
	if !isTaken {
		return -1, hash, isRepeatedTag
	}
	return int(i), hash, isRepeatedTag
}

// Reset empties the list, and keeps its memory.
func (l *ReadList) Reset() {
	clear(l.Keys)
	clear(l.indexes)
	*l = ReadList{Keys: l.Keys[:0], indexes: l.indexes, buffer: l.buffer}
}
