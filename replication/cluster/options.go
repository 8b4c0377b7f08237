package cluster

import (
	"log/slog"

	"kvd/replication/access"
	"kvd/replication/internal/member/env"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Options configure a member of a cluster.
type Options struct {
	Self ring.NodeID
	// Placement is the initial placement, of epoch 1, which bootstraps the cluster. After the first
	// membership change it is ignored and may be nil.
	Placement *ring.Placement
	// Topology is the encoded topology that a joining node received from the cluster. It is nil for
	// other nodes.
	Topology []byte
	// Replicas is the replication factor to use once there are enough members, if that of Placement
	// is lower. Buckets is the text of the bucket rules, which give each bucket its conflict
	// resolution policy.
	Replicas int
	Buckets  string
	// Members is called with all members, including this node, whenever the membership changes. It
	// must not block.
	Members func([]ring.Member)
	// Authority identifies the certificate authority that signs the certificates of the cluster.
	// Together with the placement, it determines the cluster ID.
	Authority uint64
	// Policy returns the conflict resolution policy for keys that Buckets does not cover. If it is
	// nil, concurrent writes are kept as siblings.
	Policy func(key []byte) version.Policy
	// Policies is a digest of the conflict resolution policies, or 0 if there are none. Package
	// server computes it from Buckets. Nodes with different digests reject each other's messages,
	// because a value that one node discards would be discarded by all.
	Policies uint64
	// Send passes a message to the transport. It must not block, must not retain the message, and
	// must be safe for concurrent use. If it returns false, the message must never be delivered.
	// class is the traffic class, with the values of netquic.Class.
	Send func(to ring.NodeID, class uint8, message []byte) bool
	// Logger receives log messages for the operator. If it is nil, they are discarded.
	Logger *slog.Logger
	// Node describes the program that embeds the node.
	Node node.Options

	level    uint64         // the feature level of a converted standalone node
	users    ring.UsersRef  // the users of that node
	settings ring.Settings  // its change feeds and caches
	off      env.Switches   // for tests
	modes    []env.ModeSpec // for tests; they precede the registered modes
}

func (o *Options) setDefaults() {
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	if o.Node.Guard == nil {
		o.Node.Guard = access.NewGuard(nil)
	}
	if o.Policy == nil {
		o.Policy = func([]byte) version.Policy { return version.KeepSiblings }
	}
}
