package page

import (
	"time"

	"kvd/lsm"
	"kvd/replication/wire"
)

// State is a snapshot of a node's status.
type State struct {
	Name    string // the node ID in a cluster, else ""
	Address string // the address for clients
	Version string
	Up      time.Duration
	Waits   string // why the node is not serving, or ""
	// Troubles are the health issues that need an operator, the most urgent first.
	Troubles []Trouble

	Ring    *wire.Ring           // nil on a standalone node
	Members *wire.ClusterMembers // nil without Ring, or if the request for it failed
	Moves   []string             // descriptions of the data movements in progress

	Keys []KeyNote // notable keys
	// KeyCount estimates the number of keys in the cluster, or on a standalone node. It is nil if
	// the node cannot estimate it.
	KeyCount *uint64

	Engine lsm.Metrics
	Free   *int64  // free disk space in bytes; nil if unknown
	Backup *Backup // nil if there was none
}

// Trouble is a health issue and its remedy.
type Trouble struct{ What, Do string }

// KeyNote describes why a key is notable.
type KeyNote struct{ Name, Typed, Why string } // Typed is what Options.Key takes

// Backup describes the node's last backup and the one in progress.
type Backup struct {
	URL         string
	Last        time.Time // zero if none is complete
	Done, Total int64     // progress of the running backup; Total is 0 if there is none
	Error       string    // why the last one failed, if it did
}

// Key is the result of looking up a key.
type Key struct {
	Name     string // for display
	Error    string // why the lookup is incomplete
	Values   []Value
	IsHidden bool // the viewer may see only the sizes of the values

	// In a cluster:

	Where  string // explains the key's placement and its values
	Copies []Copy
}

// Value is one value of a key. Concurrent writes produce several (siblings).
type Value struct {
	Bytes   int
	Expires time.Time // zero: never
	Data    []byte    // nil if it is hidden
}

// Copy describes what one node stores for a key.
type Copy struct {
	Node    string
	IsOwner bool   // false for a fallback replica
	State   string // of the node
	Has     string
}
