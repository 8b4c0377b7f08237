// Package rangedel holds the live range tombstones of a database. A range tombstone deletes the
// older versions of all keys in a range.
//
// [Layers] is an immutable stack of sorted lists of tombstones, which readers query at any sequence
// number without locking. The engine keeps one in each read state, its immutable view of the
// memtables and SSTables. When it opens or salvages a database, it rebuilds one from the edits in
// the manifest. A [View] tells an iterator which keys it can skip.
//
// In all key ranges, a nil upper bound means that the range is unbounded. A parameter named user is
// a user key: a key without its sequence number.
package rangedel
