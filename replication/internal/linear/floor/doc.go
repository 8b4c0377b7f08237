// Package floor removes many keys of a linearizable bucket without a tombstone for each. Eviction
// and the flush commands use it. A flush deletes all keys with a prefix. An eviction frees space in
// a cache, but spares some keys, the survivors. The package performs no I/O.
//
// A [Floor] is a position in a partition's order of proposals, for the keys with one prefix. It
// acts like a tombstone at that position for all of them: a record at or below it counts as absent.
// The floors of a partition are part of its commit record (see package cas), so a new leader learns
// them before it serves a request, and repair, moves and backups carry them. They are never
// removed. A member may therefore return with old records at any time.
//
// # Raising a floor
//
//   - The leader proposes a floor only while no request of the partition is in progress. If that
//     proposal fails, the round ends, because the next leader may still find it.
//   - A floor lies in the leader's own round, and every failed proposal of that round has been
//     superseded or lies below it. A record on a minority could otherwise bring a value back.
//   - A floor covers every record, with or without an expiry. An exempt record on an outdated
//     replica would return once its successor had been deleted.
//   - Before an eviction, the leader therefore proposes the survivors again, as a log cleaner
//     copies live data. That raises their positions and keeps their versions. It finds them by a
//     [Survey] of its own replica, which must be known to be complete, and adds the keys with
//     recent proposals.
//   - Each change of the floors gives absent keys a new revision; see [Set.Generation]. The
//     outcome of a write stays unknown only if a floor may have removed it; see [Set.LastRemoved].
//
// If the leader's replica is incomplete, or there are too many survivors, the leader evicts with
// tombstones instead. A later floor covers those, even while a member is down.
//
// # Deleting the records
//
//   - A replica deletes covered records only after a later commit record has said that the floors
//     were chosen. It updates its Merkle tree, its indexes, its hints and the journal of the change
//     feed as it does so.
//   - A scan applies the floors of a commit record that precedes its pages, because earlier pages
//     may have a survivor at its old position. It starts again if a replica has applied later
//     floors, because that replica no longer outvotes an outdated one.
//   - A scan of a majority waits until those floors are known to be chosen. A flush would otherwise
//     skip keys that the next leader still has.
//
// The seeded bugs whose names begin with "floor" in cmd/kvprove/museum show the failures that
// result from breaking the rules of the leader.
package floor
