package wire

import (
	"fmt"
	"kvd/replication/fields"
	"kvd/replication/ring"
)

// ClusterMembers describes the members of a cluster and the rebalancing in progress. It is the JSON
// response to a [KindMembers] request.
type ClusterMembers struct {
	Version uint64 `json:"turn"`  // topology version; a plan is valid for one version
	Epoch   uint64 `json:"epoch"` // version of the last change of members or replicas
	// Generation is the topology generation. It is 0 until the first forced recovery and increases
	// with each one. Nodes of another generation were excluded by a recovery.
	Generation uint64        `json:"line,omitempty,string"`
	Paused     bool          `json:"paused"`   // rebalancing is paused
	Replicas   int           `json:"replicas"` // target replication factor
	Members    []MemberState `json:"members"`  // by ID
	// Level is the feature level, also of a standalone node. Version 1.2 omits it.
	Level uint64 `json:"level,omitempty"`
	// Plan is the plan of the requested change. It is nil if no change was requested.
	Plan     *ring.Plan    `json:"plan,omitempty"`
	Progress ring.Progress `json:"progress"`
	Waits    string        `json:"waits,omitempty"` // what the first blocked move is waiting for
	// RuleChange is the latest change to or from linearizable that the responding node has run.
	RuleChange RuleChange `json:"rule_change,omitzero"`
	// Topology and Buckets are sent to a joining node. See cluster.Options.
	Topology []byte `json:"topology,omitempty"`
	Buckets  string `json:"buckets,omitempty"`
	// Settings are the cluster-wide settings that have a value.
	Settings ring.Settings `json:"settings,omitempty"`
	// Standalone means that the responding node is standalone. It lists itself as the only member,
	// with one partition. Its state is "converting" during a conversion to a cluster.
	Standalone bool `json:"standalone,omitempty"`
	// LegacyLayout means that the data directory of the standalone node supports no bucket rules.
	// Every write then replaces the value of its key.
	LegacyLayout bool `json:"legacy_layout,omitempty"`
}

// RuleChange is the progress of changing a bucket to or from linearizable. That continues after its
// request has timed out.
type RuleChange struct {
	Bucket    string `json:"bucket"`
	IsRunning bool   `json:"running,omitempty"`
	Deleted   int    `json:"deleted,omitempty"` // deleted keys found so far, on all replicas
	Refusal   string `json:"refusal,omitempty"` // why it was refused
}

// Conversion is the progress of converting a standalone node to a cluster. It is the JSON response
// to a [KindMembers] request with [ring.Convert].
type Conversion struct {
	IsConverting bool   `json:"growing"`                // a conversion is in progress
	Copied       int64  `json:"copied"`                 // pairs, since the node started
	Waits        string `json:"waits,omitempty"`        // why the conversion is blocked
	Certificates string `json:"certificates,omitempty"` // future certificate directory
}

// MemberState describes a member as the responding node sees it.
type MemberState struct {
	ID         ring.NodeID `json:"id"`
	Addr       string      `json:"addr"`
	ClientAddr string      `json:"client_addr,omitempty"` // if different from Addr
	Zone       string      `json:"zone,omitempty"`
	Weight     int         `json:"weight"`
	State      string      `json:"state"` // full, joining, draining, lost or leaving
	Alive      string      `json:"alive"` // alive, suspect or down
	Partitions int         `json:"partitions"`
	Bytes      int64       `json:"bytes"` // size of its partitions, if known
	Voter      bool        `json:"voter"` // it votes on topology changes
	DiskFull   bool        `json:"disk_full,omitempty"`
	// Disk is the disk ID of an initial member while the bootstrap is incomplete, and otherwise 0.
	Disk uint64 `json:"disk,omitempty,string"`
	// VersionBound is at least every version of a linearizable key that the member has accepted, or
	// 0 if it is unknown. A node reports only its own, for a request with OnlyPlan and no change.
	VersionBound uint64 `json:"version_bound,omitempty"`
}

// A KindMembers request has this encoding after the epoch:
//
//	flags u8 (1: only plan the change) | field: a ring.Change as JSON, or empty
const flagOnlyPlan = 1 << 0

// MaxChangeBytes limits the JSON of a change, whose lists and maps take many times its size once
// they are decoded. It fits the names of all members, and all settings.
const MaxChangeBytes = 256 << 10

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
		d.Fail(unknownFlags)
	}
	o.OnlyPlan = flags == flagOnlyPlan
	o.Change = d.Field()
	if len(o.Change) > MaxChangeBytes {
		d.Fail(fmt.Sprintf("the change exceeds the limit of %d bytes", MaxChangeBytes))
	}
}

// Changes reports whether the request may modify state. If the response to such a request is lost,
// it is not safe to simply send it again; see Op.Attempt and Op.Ceiling.
func (o *Op) Changes() bool {
	switch o.Kind {
	case KindWrite, KindBatch, KindChange, KindMultiWrite:
		return true
	case KindInvoke:
		return !o.OnlyPlan
	case KindTransact:
		return o.Txn != nil && (len(o.Txn.Writes) > 0 || o.Txn.Step.Locks())
	case KindMembers, KindUsers:
		return len(o.Change) > 0 && !o.OnlyPlan
	}
	return false
}
