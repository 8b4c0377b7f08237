// Package linear is the replication mode of linearizable buckets. It routes each request to the
// leader of its partition, connects the Paxos roles of package cas to the network and the store,
// and recovers an acceptor after its disk was lost or its partition has moved.
//
// Read package cas first. It describes the protocol, and defines round, promise, acceptor, record
// and commit record. Package attempt defines attempt, ticket, note and inquiry, with which the
// sender of a write finds out its outcome after a leader has failed. A write is in doubt while that
// outcome is unknown.
//
// For the messages, see compare-and-set.txt and leader-change.txt in
// replication/internal/core/testdata/traces.
//
// The partition epoch (Place.EpochOf) increases whenever the owners change. A node is divided into
// shards that run concurrently: data shards serve the requests for some partitions each, and the
// control shard does the background work; see env.Control.
//
// The code is event-driven. A type whose name ends in Op is an operation: a state machine that is
// registered with env.Env under an ID, and is advanced by messages, by the results of storage work
// and by calls of its method Wake. Times of type time.Duration are readings of Env.Now.Since.
//
//	mode.go         the state of one shard, and the handlers of its events
//	request.go      routing one request, and submitting it to the local leader
//	forward.go      forwarding a request to the leader on another node
//	response.go     responding to a request
//	leader.go       driving a cas.Leader, and passing its messages to the acceptors
//	confirm.go      confirming the leader's round for reads
//	failover.go     choosing the leader; see also slowleader.go
//	ticket.go       making attempts and noting their outcomes
//	inquiry.go      finding out the outcome of an attempt
//	recovery.go     restoring an acceptor that cannot vote
//	hints.go        hinted handoff for acceptors that have missed a write
//	coordinator.go  running a transaction across partitions; see package twophase
//	steps.go        finishing such transactions, and settling their intents
//	commitwatch.go  completing the transactions of a failed leader
//	invariants.go   the assertions of these operations
package linear
