package frontend

import (
	"bytes"
	"slices"
	"time"

	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/replication/access"
	"kvd/replication/ring"
)

// Command is a unit of atomic execution: one command of a client, or the commands of a MULTI.
type Command struct {
	Options TxnOptions
	// Keys are the declared keys, with the bucket prefix. Do may also access keys that it discovers
	// in their partitions, and a script may access any.
	Keys [][]byte
	// Do may be called several times, and must have no effect other than its writes and its reply.
	// If it returns an error, all its writes are discarded.
	Do func(t Txn) error
	// Remote lets the command run at the partition leader. If it is nil, a cluster member runs the
	// command itself, and it is atomic only for each key.
	Remote Remote
	// Counter is set for an increment: a command that only adds to the integer in its one key.
	Counter Counter
	// Multi is set for a MULTI without WATCH, which runs even if it cannot be atomic.
	Multi Multi
}

// Counter lets the store execute an increment by itself, in place of Command.Do.
type Counter interface {
	// Delta returns the amount to add. After an error, Do is called to report it.
	Delta() (int64, error)
	// SetSum writes the reply.
	SetSum(sum int64)
}

// Multi gives access to the individual commands of a Redis MULTI, for a bucket or a feature level
// without a transaction for them. The plan is the list of those commands. The executor first
// simulates them, then runs them in steps, and finally calls Reply.
type Multi interface {
	// Plan returns the commands for a simulation. Their Do reserves the memory of the replies in
	// the Meter of the MULTI, but does not keep them.
	Plan() []Command
	// Run combines the commands plan[from:to] into one Command, passes that to execute, and keeps
	// their replies and their error. It may be called concurrently for different commands.
	Run(from, to int, execute func(c Command) error) error
	// Forget discards what Run has kept for those commands.
	Forget(from, to int)
	// Reply writes the replies, including those of the commands that were not run.
	Reply()
}

// Remote is the encoding of a Command for its partition leader, where a Decoder turns it into a
// Job that is equivalent to Command.Do.
type Remote interface {
	// AppendRequest appends the encoded command, whose first byte is Redis or Memcached.
	AppendRequest(dst []byte) []byte
	// SetResult receives Job.Result, which takes the place of the reply that Command.Do writes.
	SetResult(result []byte) error
}

// The first byte of an encoded command selects its Decoder. Package executor uses 'q' for several
// commands that share one request.
const (
	Redis     = 'r' // wire value
	Memcached = 'm' // wire value
)

// Job is a decoded command.
type Job struct {
	Do func(t Txn) error // like Command.Do
	// Result encodes the reply of the last call of Do. It is called after the commit, and may also
	// be called before it, to learn the size of the result.
	Result func() []byte
	Meter  *memory.Meter // like TxnOptions.Meter; the leader sets its Reservation
}

// Decoder decodes what Remote.AppendRequest has appended. The Job may retain request.
type Decoder func(request []byte, g *access.Guard) (Job, error)

// Group is a prefix of a Batch in which each command needs one request to the store. An event loop
// can start those requests without waiting for them; see Executor.Prepare and eventloop.go.
type Group interface {
	// Start queues the requests for tcp.Options.Submit, and resumes w after the last response.
	Start(w Waiter)
	// TryFinish processes the responses without blocking, and reports whether all commands are
	// complete.
	TryFinish() bool
	// Finish completes the commands as Executor.Run does, and ends the Group. Like Run, it returns
	// the stride for the next call and the time that the slowest command took. It does not block
	// if TryFinish has succeeded.
	Finish() (next Stride, slowest time.Duration)
}

// Waiter is a connection that awaits responses. Resume must not block.
type Waiter interface{ Resume() }

// Recycle empties a buffer for another command. It drops a large one, because pooled buffers are
// not part of the memory budget.
func Recycle(buf []byte) []byte {
	const maxBytes = 2 << 10
	if cap(buf) > maxBytes {
		return nil
	}
	return buf[:0]
}

// HaveOneTag reports whether all keys have the same hash tag.
func HaveOneTag(keys [][]byte) bool {
	return len(keys) < 2 || !slices.ContainsFunc(keys[1:], func(key []byte) bool {
		return !bytes.Equal(ring.Tag(key), ring.Tag(keys[0]))
	})
}

// HaveOneKey reports whether all keys are equal.
func HaveOneKey(keys [][]byte) bool {
	return !slices.ContainsFunc(keys, func(key []byte) bool { return !bytes.Equal(key, keys[0]) })
}

// IsAtomic reports whether t commits its writes to several keys atomically.
func IsAtomic(t Txn) bool {
	maybe, ok := t.(interface{ IsAtomic() bool })
	return !ok || maybe.IsAtomic() // the transactions of a standalone node always do
}

// ConfirmReads returns an error if t is going to be repeated or to fail because of its reads. Those
// of several partitions may be of different moments, and a script can loop on such a state.
func ConfirmReads(t Txn) error {
	if maybe, ok := t.(interface{ ConfirmReads() error }); ok {
		return maybe.ConfirmReads()
	}
	return nil
}
