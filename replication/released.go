package replication

import (
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// The names in this file are aliases that keep the released API of this package working. New code
// should use the subpackages that define them.

type (
	Actor            = version.Actor
	ApplySizeError   = wire.ApplySizeError
	Caller           = client.Caller
	Client           = client.Client
	Clock            = version.Clock
	ClusterClient    = client.ClusterClient
	Connector        = client.Connector
	ContextError     = version.ContextError
	Dot              = version.Dot
	EpochError       = wire.EpochError
	ExplainedItem    = wire.ExplainedItem
	Explanation      = wire.Explanation
	InDoubtError     = wire.InDoubtError
	Kind             = wire.Kind
	LeafSum          = ring.LeafSum
	LeavesError      = ring.LeavesError
	Level            = ring.Level
	LevelError       = ring.LevelError
	Member           = ring.Member
	MessageError     = wire.MessageError
	NodeID           = ring.NodeID
	Object           = version.Object
	ObjectError      = version.ObjectError
	Op               = wire.Op
	Order            = version.Order
	Pair             = client.Pair
	Partition        = ring.Partition
	PartitionRoot    = ring.PartitionRoot
	Placement        = ring.Placement
	PlacementError   = ring.PlacementError
	Policy           = version.Policy
	ReadOptions      = client.ReadOptions
	RemoteError      = wire.RemoteError
	ReplicaHas       = wire.ReplicaHas
	Ring             = wire.Ring
	RingMember       = wire.RingMember
	Sibling          = version.Sibling
	Stamp            = version.Stamp
	TimedCaller      = client.TimedCaller
	Tree             = ring.Tree
	UnavailableError = wire.UnavailableError
	Values           = client.Values
	WriteOptions     = client.WriteOptions
	Written          = client.Written
)

const (
	After               = version.After
	All                 = ring.All
	Before              = version.Before
	Concurrent          = version.Concurrent
	Equal               = version.Equal
	KeepSiblings        = version.KeepSiblings
	KindApply           = wire.KindApply
	KindCheckpoint      = wire.KindCheckpoint
	KindCompact         = wire.KindCompact
	KindDelete          = wire.KindDelete
	KindExplain         = wire.KindExplain
	KindFlush           = wire.KindFlush
	KindGet             = wire.KindGet
	KindPage            = wire.KindPage
	KindPing            = wire.KindPing
	KindPut             = wire.KindPut
	KindRead            = wire.KindRead
	KindRing            = wire.KindRing
	KindScan            = wire.KindScan
	KindScrub           = wire.KindScrub
	KindStatus          = wire.KindStatus
	KindWrite           = wire.KindWrite
	Kinds               = wire.Kinds
	LastWriterWins      = version.LastWriterWins
	Leaves              = ring.Leaves
	LeavesBytes         = ring.LeavesBytes
	MaxApplyBytes       = wire.MaxApplyBytes
	MaxMembers          = ring.MaxMembers
	MaxMessageBytes     = wire.MaxMessageBytes
	MaxObjectKeyBytes   = wire.MaxObjectKeyBytes
	MaxObjectValueBytes = wire.MaxObjectValueBytes
	MaxPageBytes        = wire.MaxPageBytes
	MaxPageEntries      = wire.MaxPageEntries
	MaxPathBytes        = wire.MaxPathBytes
	MaxReplicas         = ring.MaxReplicas
	MaxSiblings         = version.MaxSiblings
	MaxWeight           = ring.MaxWeight
	One                 = ring.One
	Partitions          = ring.Partitions
	Quorum              = ring.Quorum
	Two                 = ring.Two
)

var (
	ErrBadRequest      = wire.ErrBadRequest
	ErrDraining        = wire.ErrDraining
	ErrInDoubt         = wire.ErrInDoubt
	ErrNoCluster       = client.ErrNoCluster
	ErrOverloaded      = wire.ErrOverloaded
	ErrTooManySiblings = wire.ErrTooManySiblings
)

// DecodeContext is version.DecodeContext.
func DecodeContext(b []byte, cluster uint64, key []byte) (Clock, Stamp, error) {
	return version.DecodeContext(b, cluster, key)
}

// DecodeObject is version.DecodeObject.
func DecodeObject(b []byte) (Object, error) {
	return version.DecodeObject(b)
}

// EncodeContext is version.EncodeContext.
func EncodeContext(c Clock, newest Stamp, cluster uint64, key []byte) []byte {
	return version.EncodeContext(c, newest, cluster, key)
}

// MakeActor is version.MakeActor.
func MakeActor(node, incarnation uint32) Actor {
	return version.MakeActor(node, incarnation)
}

// Merge is version.Merge.
func Merge(a, b Object, p Policy) Object {
	return version.Merge(a, b, p)
}

// AppendLeaves is ring.AppendLeaves.
func AppendLeaves(dst []byte, leaves []LeafSum) []byte {
	return ring.AppendLeaves(dst, leaves)
}

// DecodeLeaves is ring.DecodeLeaves.
func DecodeLeaves(b []byte) ([]LeafSum, error) {
	return ring.DecodeLeaves(b)
}

// Diff is ring.Diff.
func Diff(a, b []LeafSum) []int {
	return ring.Diff(a, b)
}

// EntryHash is ring.EntryHash.
func EntryHash(key []byte, digest uint64) uint64 {
	return ring.EntryHash(key, digest)
}

// KeyHash is ring.KeyHash.
func KeyHash(key []byte) uint64 {
	return ring.KeyHash(key)
}

// LeafOf is ring.LeafOf.
func LeafOf(hash uint64) int {
	return ring.LeafOf(hash)
}

// ParseLevel is ring.ParseLevel.
func ParseLevel(s string) (Level, error) {
	return ring.ParseLevel(s)
}

// PartitionOf is ring.PartitionOf.
func PartitionOf(key []byte) Partition {
	return ring.PartitionOf(key)
}

// Summary is ring.Summary.
func Summary(roots []PartitionRoot) uint64 {
	return ring.Summary(roots)
}

// NewPlacement is ring.NewPlacement.
func NewPlacement(epoch uint64, members []Member, n int) (*Placement, error) {
	return ring.NewPlacement(epoch, members, n)
}

// DecodeOp is wire.DecodeOp.
func DecodeOp(msg []byte) (Op, error) {
	return wire.DecodeOp(msg)
}

// NewClient is client.NewClient.
func NewClient(c Caller, inDoubt error) *Client {
	return client.NewClient(c, inDoubt)
}

// NewClusterClient is client.NewClusterClient.
func NewClusterClient(addrs []string, dial func(addr string) (Caller, error),
	inDoubt error) *ClusterClient {
	return client.NewClusterClient(addrs, dial, inDoubt)
}
