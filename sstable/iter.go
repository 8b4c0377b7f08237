package sstable

// Iterator iterates over internal keys in Compare order. Tables, memtables, levels and merges all
// implement it.
//
// A positioning method reports whether the iterator is at an entry. If it returns false, the
// iterator is either exhausted in that direction or has failed, which Err distinguishes. Key and
// Value may be called only at an entry, and their results are valid until the next move or Close.
// An exhausted iterator cannot reverse direction with Next or Prev. Reposition it with First, Last
// or a seek.
//
// An Iterator is not safe for concurrent use.
type Iterator interface {
	First() bool
	Last() bool
	// SeekGE moves to the newest version of the first user key at or after user.
	SeekGE(user []byte) bool
	// SeekLT moves to the oldest version of the last user key before user.
	SeekLT(user []byte) bool
	Next() bool
	Prev() bool
	Key() Key
	Value() []byte
	Err() error
	Close() error
}
