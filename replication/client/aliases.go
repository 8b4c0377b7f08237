package client

import (
	"kvd/lsm/kv"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// The names in this file are re-exported so that a program needs only one import.

// Types from packages ring, wire and kv, which document them.
type (
	Level  = ring.Level
	NodeID = ring.NodeID

	Ring           = wire.Ring
	RingMember     = wire.RingMember
	ClusterMembers = wire.ClusterMembers
	MemberState    = wire.MemberState
	Explanation    = wire.Explanation

	Batch       = kv.Batch
	Durability  = kv.Durability
	ScrubReport = kv.ScrubReport
)

// Consistency levels (see [ring.Level]) and durability modes (see [kv.Durability]).
const (
	Quorum = ring.Quorum
	One    = ring.One
	Two    = ring.Two
	All    = ring.All

	Sync   = kv.Sync
	Async  = kv.Async
	NoSync = kv.NoSync
)

// Errors to test for with errors.Is. Packages wire and kv document them.
var (
	ErrBadRequest      = wire.ErrBadRequest
	ErrClock           = wire.ErrClock
	ErrCondition       = wire.ErrCondition
	ErrCrossTag        = wire.ErrCrossTag
	ErrDenied          = wire.ErrDenied
	ErrDraining        = wire.ErrDraining
	ErrFuture          = wire.ErrFuture
	ErrInDoubt         = wire.ErrInDoubt
	ErrNoNumber        = wire.ErrNoNumber
	ErrNotLinearizable = wire.ErrNotLinearizable
	ErrOverflow        = wire.ErrOverflow
	ErrOverloaded      = wire.ErrOverloaded
	ErrTooManySiblings = wire.ErrTooManySiblings
	ErrTxnTooLarge     = wire.ErrTxnTooLarge
	ErrTxnUnsupported  = wire.ErrTxnUnsupported
	ErrUnauthenticated = wire.ErrUnauthenticated

	ErrClosed    = kv.ErrClosed
	ErrDiskFull  = kv.ErrDiskFull
	ErrNotFound  = kv.ErrNotFound
	ErrReadOnly  = kv.ErrReadOnly
	ErrSuspended = kv.ErrSuspended
)

// Error types to test for with errors.As. Packages wire and kv document them.
type (
	ApplySizeError   = wire.ApplySizeError
	BatchError       = wire.BatchError
	ConditionError   = wire.ConditionError
	EpochError       = wire.EpochError
	ExpiryError      = wire.ExpiryError
	InDoubtError     = wire.InDoubtError
	RemoteError      = wire.RemoteError
	UnavailableError = wire.UnavailableError

	BatchSizeError = kv.BatchSizeError
	CorruptError   = kv.CorruptError
	KeySizeError   = kv.KeySizeError
	ValueSizeError = kv.ValueSizeError
)
