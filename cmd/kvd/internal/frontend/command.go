package frontend

import (
	"context"

	"kvd/replication/access"
)

// Command is a unit of atomic execution: one command of a client, or the commands of a MULTI.
type Command struct {
	Options TxnOptions
	// Keys are the declared keys, with the bucket prefix. Do may also access keys that it discovers
	// in their partition.
	Keys [][]byte
	// Do may be called several times, and must have no effect other than its writes and its reply.
	// If it returns an error, all its writes are discarded.
	Do func(t Txn) error
	// Remote lets the command run at the partition leader. If it is nil, the command runs on this
	// node and is atomic only for each key.
	Remote Remote
}

// Remote is the encoding of a Command for its partition leader, where a Decoder turns it into a
// Job that is equivalent to Command.Do.
type Remote interface {
	// AppendRequest appends the encoded command, whose first byte is Redis or Memcached.
	AppendRequest(dst []byte) []byte
	// SetResult receives Job.Result, which takes the place of the reply that Command.Do writes.
	SetResult(result []byte) error
}

// The first byte of an encoded command selects its Decoder.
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
}

// Decoder decodes what Remote.AppendRequest has appended. The Job may retain request.
type Decoder func(request []byte, g *access.Guard) (Job, error)

// Execute runs a command and returns when its writes are durable. The command is atomic if all its
// keys have the same hash tag; see Transact for the other cases and for the errors.
func (o *Options) Execute(ctx context.Context, c Command) error {
	return o.Transact(ctx, c.Options, c.Do)
}

// IsAtomic reports whether t commits its writes to several keys of one partition atomically.
func IsAtomic(t Txn) bool {
	maybe, ok := t.(interface{ IsAtomic() bool })
	return !ok || maybe.IsAtomic() // the transactions of a standalone node always do
}
