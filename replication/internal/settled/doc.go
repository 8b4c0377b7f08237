// Package settled reads many keys at a quorum with one message to each peer, and without a
// partition leader. It also reads keys of linearizable buckets as one snapshot.
//
// # Settled keys
//
// Each replica computes a stamp for the Merkle leaf of a key from memory; see replica.Report. A key
// is settled if a majority of its owners report the same stamp. Any one of them then has the object
// that a quorum read would return. A collection asks for the stamps of a batch of keys, and reads
// each object from the local replica or, if this node is not an owner, from one peer. A key that is
// not settled is read by the replication mode of its bucket.
//
// In a linearizable bucket, five rules make such a read linearizable:
//
//  1. The stamps of a majority are equal, so no acknowledged write is missing. They include the
//     partition epoch and the purge generation. A partition that is moving has no stamps, because
//     a majority of its old owners does not suffice.
//  2. The record is durable on each of those replicas. Otherwise a power failure could take back
//     what a client has seen.
//  3. It is a vote on each of them, and not a copy from repair. It has then been chosen.
//  4. Their commit records are equal, and have no proposed floor, and no entry or intent that
//     writes to the leaf. All committed transactions have then reached the key's own record.
//  5. A leader whose proposal has failed begins a new round before it uses that key again. In the
//     same round, the proposal could still be chosen and read here, and the leader would then
//     overwrite it with a record that is not based on it. See activeKey.fetch in package cas.
//
// Only a leader may decide that a value has expired, which it does by deleting it.
//
// # Snapshots
//
// Keys that are unchanged between two linearizable reads all had those values at any moment between
// the last first read and the first second read. A snapshot therefore repeats a collection, and
// compares the stamps. It reads the keys without a stamp at their leaders after each collection,
// and compares their revisions. Two shortcuts save rounds:
//
//   - If this node and one peer are a majority for all keys, one round trip suffices. This node
//     takes its stamps before it asks and again with the objects, and the peer takes its own twice.
//   - The keys of one partition are read atomically by their leader. If only those lack a stamp,
//     the two collections around that read suffice.
//
// If two rounds have not sufficed, the leaders defer the writes to all keys until the snapshot is
// complete; see env.ReadHold. Safety does not depend on that.
//
//	reader.go      the entry points, and the queue of the next collection
//	collection.go  the choice of peers, their reports, hedging, and the local reads
//	peer.go        the messages, and the side of the peer
//	backoff.go     skips the attempt for keys that are seldom settled
//	single.go      requests for one key
//	vector.go      requests for many keys, and the reads at their leaders
//	snapshot.go    the rounds of a snapshot, and transactions that only read
//	hold.go        makes the leaders defer writes
//	turns.go       transactions with wire.Txn.Hold
//	touches.go     tells the owners of a cache which keys have been read
package settled
