package env

import "fmt"

// This file lists the kinds of messages between cluster members. All kinds share the struct Message
// (message.go).

// Kind is the first byte of a peer message. These are wire values, and must not be renumbered. The
// numbers 8, 11, 12, 13 and 29 are retired, and must not be reused.
type Kind uint8

const (
	MsgWrite     Kind = 1  // merge an object, or those of a batch
	MsgWriteAck  Kind = 2  // its outcome
	MsgRead      Kind = 3  // an object, or its digest
	MsgReadAck   Kind = 4  // its response
	MsgForward   Kind = 5  // a forwarded client request
	MsgForwarded Kind = 6  // its response
	MsgGossip    Kind = 7  // heartbeats
	MsgSummary   Kind = 9  // one hash of the trees of all shared partitions
	MsgRoots     Kind = 10 // the root of each shared partition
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
	MsgCopies   Kind = 30 // repaired Paxos records; if empty, their rejection

	// MsgPulledCold is MsgPulled with a bitmap of the remote objects (package repair). It is
	// sent only to a node that has reported an object store.
	MsgPulledCold Kind = 31

	// MsgUsers replicates the user policy (package topology).
	MsgUsers Kind = 32

	// MsgCheckpoint coordinates the checkpoints of a backup (package checkpoint).
	MsgCheckpoint Kind = 33

	// MsgConfirm is a list of Confirms, or the response to it.
	MsgConfirm Kind = 34

	// These serve the change feed (package feedserver).
	MsgJournal Kind = 35 // a page of the journal, or a request for one
	MsgAwait   Kind = 36 // waits for a new entry in the journal, or reports one

	// MsgCacheFull asks the receiver to delay the writes of cache buckets for a moment.
	MsgCacheFull Kind = 37

	// These serve failover.
	MsgPing     Kind = 38 // its ID is the sender's monotonic time
	MsgStopping Kind = 39 // the sender is about to stop, and should get no further requests
	MsgSearch   Kind = 40 // an attempt.Search for the receiver to advance

	// MsgScanSpan requests the pages of several partitions, which the Body of a MsgPage returns.
	MsgScanSpan Kind = 41

	// MsgCompleteCommit asks the leader of a partition to propose its commit record again. It has
	// no response.
	MsgCompleteCommit Kind = 42

	// MsgHistory detects disks that were reverted to a snapshot (package topology).
	MsgHistory Kind = 44

	// These serve package settled, and need the newest feature level.
	MsgStamps  Kind = 45 // requests the stamps of Merkle leaves, and some objects
	MsgStamped Kind = 46 // a response
	MsgTouches Kind = 47 // keys of cache buckets that have been read
	MsgHold    Kind = 48 // places or ends a ReadHold
)

// Kinds is greater than every built-in kind.
const Kinds = 49

// kindNames is indexed by Kind. Three names differ from their constants: "forget" is MsgPurge,
// "line" is MsgRecovery, and "cas" is MsgPaxos.
var kindNames = [Kinds]string{
	MsgWrite: "write", MsgWriteAck: "write-ack", MsgRead: "read", MsgReadAck: "read-ack",
	MsgForward: "forward", MsgForwarded: "forwarded", MsgGossip: "gossip", MsgSummary: "summary",
	MsgRoots: "roots", MsgCollect: "collect", MsgCollected: "collected", MsgPurge: "forget",
	MsgScan: "scan", MsgPage: "page", MsgScanDigest: "scan-digest", MsgPageDigest: "page-digest",
	MsgTopology: "topology", MsgRegister: "register", MsgReport: "report", MsgPull: "pull",
	MsgPulled: "pulled", MsgRecovery: "line", MsgClock: "clock", MsgPaxos: "cas",
	MsgCopies: "copies", MsgPulledCold: "pulled-cold", MsgUsers: "users",
	MsgCheckpoint: "checkpoint", MsgConfirm: "confirm", MsgJournal: "journal", MsgAwait: "await",
	MsgCacheFull: "cache-full", MsgPing: "ping", MsgStopping: "stopping", MsgSearch: "search",
	MsgScanSpan: "scan-span", MsgCompleteCommit: "complete-commit", MsgHistory: "history",
	MsgStamps: "stamps", MsgStamped: "stamped", MsgTouches: "touches", MsgHold: "hold",
}

// IsBuiltIn reports whether k is one of the kinds above.
func (k Kind) IsBuiltIn() bool { return k < Kinds && kindNames[k] != "" }

func (k Kind) String() string {
	if k.IsBuiltIn() {
		return kindNames[k]
	}
	return fmt.Sprintf("peer-kind(%d)", uint8(k))
}
