// Package rangedel holds the live range tombstones of a database. A range tombstone deletes the
// older versions of all keys in a range.
//
// [Layers] is an immutable structure that readers query at any sequence number without locking. The
// engine keeps one in each read state, its immutable view of the memtables and SSTables. Manifest
// replay and salvage rebuild one from edits. A [View] tells an iterator which keys it can skip.
//
// In all key ranges, a nil upper bound means that the range is unbounded. A parameter named user is
// a user key: a key without its sequence number.
package rangedel
