// Package quorum is the Dynamo-style replication mode. It coordinates reads, writes, batches and
// scans at the consistency level of each request, with fallback replicas, hedged requests and read
// repair, and it serves the replica side of these requests for other coordinators. It stores hints,
// but package repair delivers them.
//
// For the messages, see quorum-put.txt, read-repair.txt, siblings.txt and hinted-handoff.txt in
// replication/internal/core/testdata/traces.
//
// # Terms
//
// The owners of a partition are the N nodes that store it. A fallback replica is another node that
// takes the place of an unavailable owner. It stores writes in any case, but only a sloppy quorum
// counts it; the default quorum is strict, so that any R + W > N replicas overlap. A node is silent
// if it is connected but leaves requests without a response. An object is all that a replica stores
// for a key: its vector clock and its concurrent values, the siblings. Each value has a dot, its
// unique ID in that clock. A causal context is the clock that a client has read, and says which
// values its write replaces. A hint records that an owner lacks the current object of a key. The
// partition epoch (Place.EpochOf) increases whenever the owners change. While a partition moves,
// its writers (Place.Writers) are both its old and its new owners.
//
// The consistency level of a request (Op.Level) determines R and W. The keys of linearizable
// buckets are stored as Paxos records (package cas), and concern this package only in scans.
//
// Each request is a small state machine: putOp in write.go, getOp in read.go, and scanOp in
// scan.go. It sends messages, passes storage operations to the local replica as a replica.Work, and
// is called again with each response, result or timer. invariants.go states what each guarantees.
//
// # Writes
//
// A node that is not a replica coordinates a write only if the quorum is sloppy and it can forward
// the write to no replica, typically because all are unreachable or silent.
//
// A write without a causal context also waits until a majority of the owners, if they respond, has
// compared it with what they had stored. If they had values that the coordinator lacked, a second
// round replaces those; see package overwrite.
//
// After it has responded, the coordinator waits for the remaining replicas until the deadline of
// the request, but at most until 10 seconds after the write began. One second later, it stores a
// hint for each replica for which neither the replica nor a fallback replica has acknowledged the
// write.
//
// # Reads
//
// The coordinator queries one more replica when a replica fails, is silent for 250 ms, or exceeds
// its mean response time by four times the mean deviation. A fallback replica counts toward the R
// of a sloppy read only in place of a replica that is unreachable, has failed or is silent.
package quorum
