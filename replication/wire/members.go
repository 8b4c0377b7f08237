package wire

import (
	"kvd/replication/fields"
	"kvd/replication/ring"
)

// ClusterMembers says who the members of a cluster are and what is under way between them. As JSON
// it answers a request of [KindMembers].
type ClusterMembers struct {
	Turn  uint64 `json:"turn"`  // counts the changes: a plan is for one of them
	Epoch uint64 `json:"epoch"` // the turn in which members or owners last changed
	// Line is other than 0 after a recovery, and greater after each: whoever is in another one was
	// left behind.
	Line     uint64        `json:"line,omitempty,string"`
	Paused   bool          `json:"paused"`   // no partition moves
	Replicas int           `json:"replicas"` // copies that are wanted, once there are the members
	Members  []MemberState `json:"members"`  // by ID
	// Plan is that of the change that was asked for, or of what it would be. Nil without a change.
	Plan     *ring.Plan    `json:"plan,omitempty"`
	Progress ring.Progress `json:"progress"`
	Waits    string        `json:"waits,omitempty"` // what the first move that waits does so for
	// Topology and Buckets are for the node that joins: see ClusterOptions.
	Topology []byte `json:"topology,omitempty"`
	Buckets  string `json:"buckets,omitempty"`
	// Settings are the cluster-wide settings that have a value.
	Settings ring.Settings `json:"settings,omitempty"`
}

// Growth is how far a node by itself has become the first of a cluster. As JSON it answers a
// request of [KindMembers] with [ring.Grow].
type Growth struct {
	IsGrowing    bool   `json:"growing"`                // else it stays as it is
	Copied       int64  `json:"copied"`                 // pairs, since the start of the node
	Waits        string `json:"waits,omitempty"`        // why it does not get on
	Certificates string `json:"certificates,omitempty"` // the directory that they will be in
}

// MemberState is a member as the node that answers sees it.
type MemberState struct {
	ID         ring.NodeID `json:"id"`
	Addr       string      `json:"addr"`
	ClientAddr string      `json:"client_addr,omitempty"` // where clients find it, if elsewhere
	Zone       string      `json:"zone,omitempty"`
	Weight     int         `json:"weight"`
	State      string      `json:"state"` // full, joining, draining, lost or leaving
	Alive      string      `json:"alive"` // alive, suspect or down
	Partitions int         `json:"partitions"`
	Bytes      int64       `json:"bytes"` // of these, as far as it is known
	Voter      bool        `json:"voter"` // it has a say when members or owners change
}

// A request of KindMembers, after the epoch:
//
//	flags u8 (1: only say what the change would do) | field: a ring.Change as JSON, or empty
const flagOnlyPlan = 1 << 0

func (o *Op) appendMembers(dst []byte) []byte {
	flags := byte(0)
	if o.OnlyPlan {
		flags = flagOnlyPlan
	}
	return fields.AppendField(append(dst, flags), o.Change)
}

func (d *Decoder) members(o *Op) {
	flags := d.Byte()
	if flags&^flagOnlyPlan != 0 {
		d.Fail("unknown flags")
	}
	o.OnlyPlan = flags == flagOnlyPlan
	o.Change = d.Field()
}

// Changes reports whether the request may change something: it is not repeated when its answer is
// lost.
func (o *Op) Changes() bool {
	return o.Kind == KindWrite || o.Kind == KindBatch || o.Kind == KindChange ||
		o.Kind == KindMembers && len(o.Change) > 0 && !o.OnlyPlan
}
