// Package memindex provides the data structures of a memtable. An [Arena] holds the entries, and
// three indexes refer to them by offset: [PointIndex] is a hash table for lookups, [Run] is a
// sorted array that is built on demand, and [Skiplist] keeps new entries sorted once iterators ask
// for the order often. Package lsm decides which indexes a memtable uses and when it is recycled.
package memindex
