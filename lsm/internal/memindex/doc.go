// Package memindex provides the data structures of a memtable. An [Arena] holds the entries, which
// are called nodes; node.go has their layout. Three indexes refer to nodes by their offsets:
//
//   - [PointIndex] is a hash table for lookups. It has every entry.
//   - [Run] is a sorted array. It is built on demand, for an iterator or a flush.
//   - [Skiplist] keeps new entries sorted once iterators need the order so often that repeated
//     sorting would cost more. It has only the entries that came after the last run.
//
// Package lsm decides which indexes a memtable uses and when it is recycled.
package memindex
