package node

import (
	"context"
	"sync"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/background"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/standalone"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

// This file is the boundary between a Node and the cluster member that contains it.

// Member is what a Node needs from the cluster member that contains it. All fields must be set.
type Member struct {
	Ring   func() wire.Ring
	Health func() stats.NodeHealth
	Caches func() ring.CacheBuckets
	Level  func() uint64 // the feature level; it must not wait for a lock
	// ExpiryTime converts a reading of the local clock to the time by which values expire, in Unix
	// milliseconds.
	ExpiryTime func(now time.Time) int64

	Users      UsersStore
	Leaders    Leaders
	Background *background.Scheduler
}

// Leaders evicts keys through the leaders of their partitions. eviction.Store documents the methods
// that it shares with this interface.
type Leaders interface {
	Partitions() []ring.Partition
	Transact(ctx context.Context, txn *wire.Txn) error
	Round(part ring.Partition) uint64
	Floor(bucket string, part ring.Partition) cas.At
	RaiseFloor(ctx context.Context, bucket string, part ring.Partition, upTo cas.At,
		idle time.Duration) (keys, bytes int64, err error)
	// AwaitSweeps waits until the local replica has deleted the records that its floors cover.
	AwaitSweeps(ctx context.Context) error
}

// NewInMember returns the node of a cluster member. The member keeps o.Guard up to date.
func NewInMember(db *lsm.DB, o Options, m Member) *Node {
	n := newNode(db, o)
	n.member = &m
	n.users = m.Users
	n.caches = m.Caches
	n.background = m.Background
	return n
}

// HasNewFeatures is ring.HasNewFeatures for the feature level of the node or its cluster.
func (n *Node) HasNewFeatures() bool {
	if n.member != nil {
		return ring.HasNewFeatures(n.member.Level())
	}
	return ring.HasNewFeatures(n.store.Level())
}

// DB returns the database of the node.
func (n *Node) DB() *lsm.DB { return n.db }

// Store returns the user data of a standalone node, for its conversion to a cluster.
func (n *Node) Store() *standalone.Store { return n.store }

// Recency returns the tracker of reads by which the node chooses the keys to evict.
func (n *Node) Recency() replica.Recency { return n.evictor.Recency }

// IsDraining reports whether Drain has been called.
func (n *Node) IsDraining() bool { return n.draining.Load() }

// Draining returns a channel that Drain closes.
func (n *Node) Draining() <-chan struct{} { return n.drained.Done() }

// ReadBuffers hold the key and the object of a non-blocking read until the response is
// encoded.
var ReadBuffers = sync.Pool{New: func() any { return new([ReadBufferBytes]byte) }}

// ReadBufferBytes is the size of each of the ReadBuffers.
const ReadBufferBytes = 16 << 10
