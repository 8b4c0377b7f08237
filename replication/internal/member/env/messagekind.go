package env

import "fmt"

// This file lists the kinds of messages between cluster members. All kinds share the struct Message
// (message.go).

// Kind is the first byte of a peer message. These are wire values, and must not be renumbered.
type Kind uint8

const (
	MsgWrite     Kind = 1  // merge an object, or those of a batch
	MsgWriteAck  Kind = 2  // its outcome
	MsgRead      Kind = 3  // an object, or its digest
	MsgReadAck   Kind = 4  // its response
	MsgForward   Kind = 5  // a forwarded client request
	MsgForwarded Kind = 6  // its response
	MsgGossip    Kind = 7  // heartbeats
	MsgStale     Kind = 8  // the receiver's placement is outdated (older releases)
	MsgSummary   Kind = 9  // one hash of the trees of all shared partitions
	MsgRoots     Kind = 10 // the root of each shared partition
	MsgLeaves    Kind = 11 // the leaves of one partition
	MsgDigests   Kind = 12 // keys and digests of the leaves that differ
	MsgWant      Kind = 13 // requests objects by key
	MsgCollect   Kind = 14 // checks tombstones for garbage collection
	MsgCollected Kind = 15 // those that the sender has too
	MsgPurge     Kind = 16 // purges them
	MsgScan      Kind = 17 // requests a page of a partition
	MsgPage      Kind = 18 // its response

	MsgScanDigest Kind = 19 // requests the digest of a page of a partition
	MsgPageDigest Kind = 20 // its response

	MsgTopology Kind = 21 // the current topology; if empty, a request for it
	MsgRegister Kind = 22 // topology consensus: package register
	MsgReport   Kind = 23 // the sender's rebalancing progress
	MsgPull     Kind = 24 // requests the objects that the sender lacks
	MsgPulled   Kind = 25 // a page of those objects
	MsgRecovery Kind = 26 // forced recovery: package topology
	MsgClock    Kind = 27 // wall clock query or response
	MsgPaxos    Kind = 28 // Paxos of linearizable buckets: package cas
	MsgRecords  Kind = 29 // a page of Paxos records, or a request for one
	MsgCopies   Kind = 30 // repaired Paxos records; if empty, their rejection

	// MsgPulledCold is MsgPulled with a bitmap of the remote objects (package repair). It is
	// sent only to a node that has reported an object store.
	MsgPulledCold Kind = 31

	// MsgUsers replicates the user policy (package topology). It is sent only after all members
	// have reported the feature level ring.Users.
	MsgUsers Kind = 32

	// MsgCheckpoint coordinates the checkpoints of a backup (package checkpoint). It is meant
	// only for members that support the feature level ring.Transactions.
	MsgCheckpoint Kind = 33

	// MsgConfirm is a list of Confirms, or the response to it. It is sent only to a node that has
	// reported the protocol version SharedConfirms.
	MsgConfirm Kind = 34

	// These serve the change feed (package feedserver), at the feature level ring.ChangeFeeds.
	MsgJournal Kind = 35 // a page of the journal, or a request for one
	MsgAwait   Kind = 36 // waits for a new entry in the journal, or reports one

	// MsgCacheFull asks the receiver to delay the writes of cache buckets for a moment. It is
	// sent only at the feature level ring.Caches.
	MsgCacheFull Kind = 37

	// These and their responses are sent only to a node with the protocol version Failover.
	MsgPing     Kind = 38 // its ID is the sender's monotonic time
	MsgStopping Kind = 39 // the sender is about to stop, and should get no further requests
	MsgSearch   Kind = 40 // an attempt.Search for the receiver to advance

	// MsgScanSpan requests the pages of several partitions, which the Body of a MsgPage returns. It
	// needs the protocol version ScanSpans.
	MsgScanSpan Kind = 41

	// MsgCompleteCommit asks the leader of a partition to propose its commit record again. It has
	// no response, and is sent only at the feature level ring.LRUCaches.
	MsgCompleteCommit Kind = 42
)

// Kinds is the number of built-in kinds, including the invalid kind 0.
const Kinds = 43

// kindNames is indexed by Kind. Three names differ from their constants: "forget" is MsgPurge,
// "line" is MsgRecovery, and "cas" is MsgPaxos.
var kindNames = [Kinds]string{"invalid", "write", "write-ack", "read", "read-ack",
	"forward", "forwarded", "gossip", "stale", "summary", "roots", "leaves", "digests", "want",
	"collect", "collected", "forget", "scan", "page", "scan-digest", "page-digest",
	"topology", "register", "report", "pull", "pulled", "line", "clock", "cas", "records", "copies",
	"pulled-cold", "users", "checkpoint", "confirm", "journal", "await", "cache-full",
	"ping", "stopping", "search", "scan-span", "complete-commit"}

func (k Kind) String() string {
	if k < Kinds {
		return kindNames[k]
	}
	return fmt.Sprintf("peer-kind(%d)", uint8(k))
}
