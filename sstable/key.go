package sstable

import (
	"bytes"
	"fmt"

	"github.com/cespare/xxhash/v2"

	"kvd/lsm/kv"
)

// Seq is a sequence number: the position of a write in the total order of a database's writes. The
// first is 1. Compaction assigns 0 to bottommost entries whose order no longer matters.
type Seq uint64

// SeqMax is the largest sequence number: 56 bits, so that Seq and Kind share one 8-byte trailer.
const SeqMax Seq = 1<<56 - 1

// Kind distinguishes puts from tombstones.
type Kind = kv.Kind

const (
	KindDelete    = kv.KindDelete
	KindPut       = kv.KindPut
	KindExpiring  = kv.KindExpiring
	KindReference = kv.KindReference
)

// Key is an internal key: a user key and a trailer of seq<<8 | kind. A function that returns a Key
// documents how long User remains valid.
type Key struct {
	User    []byte
	Trailer uint64
}

// MakeKey joins a user key with its sequence number and kind. It does not copy user.
func MakeKey(user []byte, s Seq, k Kind) Key {
	return Key{User: user, Trailer: uint64(s)<<8 | uint64(k)}
}

// Seq returns the sequence number in the trailer.
func (k Key) Seq() Seq { return Seq(k.Trailer >> 8) }

// Kind returns the kind in the trailer.
func (k Key) Kind() Kind { return Kind(k.Trailer) }

// Clone returns a Key that shares no memory with k.
func (k Key) Clone() Key {
	return Key{User: bytes.Clone(k.User), Trailer: k.Trailer}
}

// String prints the key as in "apple#7,PUT".
func (k Key) String() string {
	return fmt.Sprintf("%q#%d,%s", k.User, k.Seq(), k.Kind())
}

// Compare orders internal keys by user key, bytewise ascending, and then by descending trailer. A
// forward scan therefore sees the newest version of a user key first.
func Compare(a, b Key) int {
	if c := bytes.Compare(a.User, b.User); c != 0 {
		return c
	}
	switch {
	case a.Trailer > b.Trailer:
		return -1
	case a.Trailer < b.Trailer:
		return 1
	}
	return 0
}

// Hash is the one hash of a user key from which every filter probe is derived. A lookup computes
// it once and passes it to all the tables it visits. Part of the file format.
func Hash(user []byte) uint64 { return xxhash.Sum64(user) }
