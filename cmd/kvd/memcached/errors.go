package memcached

import (
	"context"
	"errors"
	"strings"

	"kvd/cmd/kvd/door"
	"kvd/lsm/kv"
)

// refusal is an error as clients are told it, by the words of memcached where it has some.
type refusal string

func (e refusal) Error() string { return string(e) }

// lastWords are a refusal that ends the connection: nothing behind it can be read.
type lastWords struct{ error }

const (
	errUnknown    refusal = "ERROR"
	errBadLine    refusal = "CLIENT_ERROR bad command line format"
	errBadDelete  refusal = "CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]"
	errManyKeys   refusal = "CLIENT_ERROR too many keys in one command: request fewer keys"
	errNoLifetime refusal = "CLIENT_ERROR invalid exptime argument"
	errNoDelta    refusal = "CLIENT_ERROR invalid numeric delta argument"
	errNoNumber   refusal = "CLIENT_ERROR cannot increment or decrement non-numeric value"
	errNoFlush    refusal = "CLIENT_ERROR flush_all not allowed"
	errFlushDelay refusal = "CLIENT_ERROR flush_all with a delay is not supported"
	errNotIn      refusal = "CLIENT_ERROR unauthenticated"
	errWrongPass  refusal = "CLIENT_ERROR authentication failure"
	errNoText     refusal = "CLIENT_ERROR the key holds a Redis hash"
	errTooLarge   refusal = "SERVER_ERROR object too large for cache"
	errNoMemory   refusal = "SERVER_ERROR out of memory storing object"
	errNoRoom     refusal = "SERVER_ERROR out of memory writing get response"
	errTooMany    refusal = "ERROR Too many open connections"
)

var (
	errLongLine = lastWords{errBadLine}
	errBadChunk = lastWords{refusal("CLIENT_ERROR bad data chunk")}
	errLate     = lastWords{refusal("CLIENT_ERROR timed out reading the command")}
)

// errStalled is no refusal, so that a client that asked for no reply is disconnected.
var errStalled = errors.New("not executed: an earlier command of the pipeline failed")

var oneLine = strings.NewReplacer("\n", " ", "\r", " ")

// wordsOf says an error in the way of memcached. A command may have taken effect only if the reply
// begins with "SERVER_ERROR outcome unknown", except that a set which is too large deletes the key.
func wordsOf(err error) string {
	if e, ok := errors.AsType[refusal](err); ok {
		return string(e)
	}
	_, isLarge := errors.AsType[*kv.ValueSizeError](err)
	switch {
	case door.IsInDoubt(err):
		const unknown = "outcome unknown"
		return "SERVER_ERROR " + unknown + ": " +
			strings.TrimPrefix(oneLine.Replace(door.ErrorText(err)), unknown+": ")
	case isLarge:
		return string(errTooLarge)
	case errors.Is(err, door.ErrTooMuch):
		return string(errNoRoom)
	case errors.Is(err, context.DeadlineExceeded):
		return "SERVER_ERROR timed out"
	}
	return "SERVER_ERROR " + oneLine.Replace(door.ErrorText(err))
}
