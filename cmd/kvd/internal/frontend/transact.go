package frontend

import (
	"context"
	"time"

	"kvd/cmd/kvd/internal/frontend/memory"
)

// StoreTimeout bounds a transaction. If a transaction runs key by key, the timeout restarts
// whenever it makes progress, so that its size alone cannot leave it half applied.
const StoreTimeout = 10 * time.Second

// Atomicity states what a command needs across its keys. Wherever it is possible, a command runs in
// one atomic transaction. The levels differ mainly in what happens where it is not, as in a
// bucket that is not linearizable. They are ordered by decreasing strictness, so that the
// zero value is the safest.
type Atomicity uint8

const (
	// With AtomicityRequired, a command that has no transaction fails with ErrSeveralKeys at its
	// second key.
	AtomicityRequired Atomicity = iota
	// With AtomicityPreferred, such a command runs key by key, but fails with ErrSeveralKeys if it
	// writes several keys and has read one of them.
	AtomicityPreferred
	// With AtomicityEachKey, such a command always runs key by key.
	AtomicityEachKey
	// AtomicityNone is for reads that need no consistent snapshot, even where one is available.
	AtomicityNone
)

// TxnOptions state what a transaction needs, independently of the kind of node that runs it.
type TxnOptions struct {
	Atomicity Atomicity
	// IsReadOnly means that the transaction does not write and needs no revisions.
	IsReadOnly bool
	// IsPlain means that the transaction usually needs one request for each key: a blind write, or
	// a read of only the value and its version. Such a read gets no expiry time.
	IsPlain bool
	// AllowsBlindWrite permits an unconditional write after a read in a non-linearizable bucket.
	AllowsBlindWrite bool
	// IsScript means that the transaction may run for a long time and access undeclared keys.
	IsScript bool
	// MayLeaveTag means that a script may access hash tags that it has not declared. It is set only
	// for a command of a pipeline.
	MayLeaveTag bool
	// IsWatched means that the transaction depends on revisions that an earlier one has read.
	IsWatched bool
	// IsKeyOfCommand means that the transaction is one key of a command with several. An unordered
	// pipeline processes those in any order, even if they have the same hash tag.
	IsKeyOfCommand bool
	// IsUnordered lets any pipeline do so, because the command only deletes its keys.
	IsUnordered bool
	// IsSlow means that the transaction has proved too slow to block other writes while it runs.
	IsSlow bool
	// IsLinearizable means that all keys that are read must be linearizable.
	IsLinearizable bool
	// IgnoresValues means that the transaction reads keys only with Has.
	IgnoresValues bool
	// HasShortReply means that the transaction is a write whose reply cannot be large.
	HasShortReply bool
	// Meter is the memory of the transaction's function, which must begin an attempt on it. The
	// executor adds its own use, and repeats the function after memory.ErrShort. It may be nil.
	Meter *memory.Meter
	// Prefetch lists keys that are worth reading concurrently in advance.
	Prefetch [][]byte
}

// WithStoreTimeout returns a context that reports a deadline, but has no timer and is not canceled
// at that deadline. This suffices for a call into a node, which checks the deadline itself.
func WithStoreTimeout(ctx context.Context) context.Context {
	return deadline{ctx, time.Now().Add(StoreTimeout)}
}

type deadline struct {
	context.Context
	at time.Time
}

func (d deadline) Deadline() (time.Time, bool) { return d.at, true }
