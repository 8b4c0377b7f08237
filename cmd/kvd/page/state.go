package page

import (
	"time"

	"kvd/lsm"
	"kvd/replication/wire"
)

// State is what there is to say of a node at a moment.
type State struct {
	Name    string // its id in a cluster, else ""
	Address string // where clients find it
	Version string
	Up      time.Duration
	Waits   string // what it does instead of serving, "" if it serves
	// Troubles are what somebody has to do something about, the most urgent one first.
	Troubles []Trouble

	Ring    *wire.Ring           // nil for a node by itself
	Members *wire.ClusterMembers // with Ring; nil if there was no answer
	Moves   []string             // what is on the move, in words

	Keys []KeyNote // those that stand out
	// KeyCount estimates the number of keys in the cluster, or on a standalone node. It is nil if
	// the node cannot estimate it.
	KeyCount *uint64

	Engine lsm.Metrics
	Free   *int64  // bytes on its disk; nil if nobody knows
	Backup *Backup // nil if there was none
}

// Trouble is what is wrong, and what to do about it.
type Trouble struct{ What, Do string }

// KeyNote is why a key stands out.
type KeyNote struct{ Name, Typed, Why string } // Typed is what Options.Key takes

// Backup is the last backup of the node, or the one under way.
type Backup struct {
	URL         string
	Last        time.Time // zero if none is complete
	Done, Total int64     // of the one under way; Total is 0 without one
	Error       string    // why the last one failed, if it did
}

// Key is what there is to say of a key.
type Key struct {
	Name     string // for people
	Error    string // what could not be found out
	Values   []Value
	IsHidden bool // the values are not for who asks, only their sizes

	// In a cluster:

	Where  string // where it is, and why the values are these
	Copies []Copy
}

// Value is one of those that a key has. There are several if writes did not see each other.
type Value struct {
	Bytes   int
	Expires time.Time // zero: never
	Data    []byte    // nil if it is hidden
}

// Copy is what a node of the cluster has of a key.
type Copy struct {
	Node    string
	IsOwner bool   // else it stands in for one
	State   string // of the node
	Has     string
}
