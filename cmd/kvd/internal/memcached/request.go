package memcached

import (
	"errors"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/budget"
)

// request is a parsed command of any protocol. Its slices are valid until reader.forget.
type request struct {
	// server is nil for a key command, which applies the operation to each of the keys.
	server *serverCommand
	operation
	keys  [][]byte
	words [][]byte // the arguments of a server command; the key and the flags of a meta command
	size  int      // of the value, which is discarded if it is too large

	// The following fields determine the form of the reply.
	opaque     uint32 // binary
	opcode     uint8  // binary
	protocol   protocol
	returnsKey bool // binary
	isDebug    bool // the meta command me
	// isQuiet omits the usual reply: that of a miss for a get, and of a success otherwise.
	isQuiet bool
	// isNoreply omits every reply. If a valid command fails, the session closes the connection
	// instead; see isLoss.
	isNoreply bool
	// endsQuietLoad marks the first no-op, if quiet writes have begun before it was read. Those in
	// its own batch run as they did, because they leave no reply with which to test the client.
	// That does not hold beside a write with a reply, which must not run after its client has gone.
	endsQuietLoad bool
	// returnsLoss makes ExecuteBatches return the failure of a valid command, instead of replying
	// with it; see setLarge.
	returnsLoss bool
	// hasWritten means that an earlier batch has processed some keys of this write, and has removed
	// them from keys.
	hasWritten bool
}

type protocol uint8

const (
	textProtocol protocol = iota
	metaProtocol
	binaryProtocol
)

// serverCommand is a command that the session executes by itself.
type serverCommand struct {
	name  string
	needs frontend.Need // a command without it is denied
	// do returns nil if there is no reply, or if it has written the reply itself.
	do func(s *session, q *request) (*reply, error)
}

// reply is the result of a server command.
type reply struct {
	stats [][2]string // names and values
	word  string      // omitted by the binary protocol
	data  string
}

const maxKeyBytes = 250

// setKeys validates the keys of a command.
func (q *request) setKeys(keys [][]byte) error {
	if len(keys) == 0 {
		return errUnknown
	}
	for _, key := range keys {
		if len(key) == 0 || len(key) > maxKeyBytes {
			return errBadLine
		}
	}
	q.keys = keys
	return nil
}

// quietDelete returns a request that deletes keys for another command.
func quietDelete(keys [][]byte) []request {
	return []request{{operation: operation{verb: verbDelete}, keys: keys, isNoreply: true}}
}

// appendResult formats the result for one key, which has not failed.
func (q *request) appendResult(out, key []byte, r *result) []byte {
	isUsual := r.status == statusOK
	if q.verb == verbGet {
		isUsual = r.status == statusMissing
	}
	switch {
	case q.isNoreply, q.isQuiet && isUsual:
		return out
	case q.protocol == metaProtocol:
		return q.appendMetaResult(out, r)
	case q.protocol == binaryProtocol:
		return q.appendBinaryResult(out, key, r)
	}
	return q.appendTextResult(out, key, r)
}

func (q *request) appendReply(out []byte, r *reply) []byte {
	switch {
	case r == nil, q.isNoreply, q.isQuiet:
		return out
	case q.protocol == binaryProtocol:
		return q.appendBinaryReply(out, r)
	}
	return appendTextReply(out, r)
}

func (q *request) appendError(out []byte, err error) []byte {
	if q.verb == verbGet && errors.Is(err, budget.ErrExhausted) && !frontend.IsInDoubt(err) {
		err = errNoReplyMemory
	}
	if q.protocol == binaryProtocol {
		return q.appendBinaryError(out, err)
	}
	return appendLine(out, formatError(err))
}
