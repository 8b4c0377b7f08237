package memcached

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/budget"
	"kvd/lsm/kv"
	"kvd/replication/access"
)

// replyError is an error that is sent to the client verbatim. It uses memcached's wording where
// memcached has the same error.
type replyError string

func (e replyError) Error() string { return string(e) }

// fatalError is an error reply that also closes the connection, because the input that follows
// cannot be parsed. It has no Unwrap method: session.ReportReadError takes out the inner error and
// formats that.
type fatalError struct{ error }

const (
	errUnknown replyError = "ERROR"
	errBadLine replyError = "CLIENT_ERROR bad command line format"

	errBadDelete replyError = "CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]"

	errManyKeys      replyError = "CLIENT_ERROR too many keys in one command: the limit is 16,383"
	errExptime       replyError = "CLIENT_ERROR invalid exptime argument"
	errNoDelta       replyError = "CLIENT_ERROR invalid numeric delta argument"
	errNoNumber      replyError = "CLIENT_ERROR cannot increment or decrement non-numeric value"
	errNoFlush       replyError = "CLIENT_ERROR flush_all not allowed"
	errFlushDelay    replyError = "CLIENT_ERROR flush_all with a delay is not supported"
	errNoAuth        replyError = "CLIENT_ERROR unauthenticated"
	errWrongPass     replyError = "CLIENT_ERROR authentication failure"
	errDenied        replyError = "CLIENT_ERROR permission denied"
	errNoText        replyError = "CLIENT_ERROR the key holds a Redis hash, set, sorted set or list"
	errTooLarge      replyError = "SERVER_ERROR object too large for cache"
	errNoMemory      replyError = "SERVER_ERROR out of memory storing object"
	errNoReplyMemory replyError = "SERVER_ERROR out of memory writing get response"
	errTooMany       replyError = "ERROR Too many open connections"

	errInvalidFlag   replyError = "CLIENT_ERROR invalid flag"
	errDuplicateFlag replyError = "CLIENT_ERROR duplicate flag"
	errBadToken      replyError = "CLIENT_ERROR bad token in command line format"
	errBadMode       replyError = "CLIENT_ERROR invalid mode for the M flag"
	errLongOpaque    replyError = "CLIENT_ERROR opaque token too long: the limit is 32 bytes"
	errKeyEncoding   replyError = "CLIENT_ERROR error decoding key"
	errBadPacket     replyError = "CLIENT_ERROR the lengths in the header do not fit the opcode"
	errMechanism     replyError = "CLIENT_ERROR unsupported SASL mechanism: use PLAIN"

	// errLateLogin keeps a secret from being stored as a value; see session.isLogin in auth.go.
	errLateLogin replyError = "CLIENT_ERROR the value has the form of a login and was not " +
		"stored: log in before other commands, or store the value with ms"
)

var (
	errBadChunk = fatalError{replyError("CLIENT_ERROR bad data chunk")}
	errTimeout  = fatalError{replyError("CLIENT_ERROR timed out reading the command")}
)

var oneLine = strings.NewReplacer("\n", " ", "\r", " ")

// longLine returns the error for a command line that exceeds limit bytes.
func longLine(limit int) error {
	return fatalError{replyError(fmt.Sprintf("%s: the line is longer than %d bytes", errBadLine,
		limit))}
}

// formatError formats an error as a memcached reply. A command may have taken effect only if the
// reply begins with "SERVER_ERROR outcome unknown". The exception is a set that is too large: as in
// memcached, it deletes the key, so that the old value is no longer served; see largeset.go.
func formatError(err error) string {
	if e, ok := errors.AsType[replyError](err); ok {
		return string(e)
	}

	_, isLarge := errors.AsType[*kv.ValueSizeError](err)
	switch {
	case frontend.IsInDoubt(err):
		const unknown = "outcome unknown"
		return "SERVER_ERROR " + unknown + ": " +
			strings.TrimPrefix(oneLine.Replace(frontend.ErrorText(err)), unknown+": ")
	case errors.Is(err, access.ErrUnauthenticated):
		return string(errNoAuth)
	// ErrStale matches ErrDenied, but means only that this node cannot check the request yet. It is
	// therefore reported as a SERVER_ERROR, at the end.
	case errors.Is(err, access.ErrDenied) && !errors.Is(err, access.ErrStale):
		return string(errDenied)
	case errors.Is(err, budget.ErrExhausted):
		return string(errNoMemory)
	case isLarge: // one value exceeds the limit of the store
		return string(errTooLarge)
	case errors.Is(err, frontend.ErrTooLarge): // the command as a whole reads too much data
		return string(errNoReplyMemory)
	case errors.Is(err, context.DeadlineExceeded):
		return "SERVER_ERROR timed out"
	}

	return "SERVER_ERROR " + oneLine.Replace(frontend.CommandErrorText(err))
}
