package redis

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/redis/resp"
	"kvd/lsm"
	"kvd/lsm/budget"
	"kvd/lsm/kv"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// replyError is an error that is sent to the client verbatim. Clients match its first word, and
// some match the whole text.
type replyError string

func (e replyError) Error() string { return string(e) }

// limitError refuses a command that Redis would execute, because of one of kvd's own limits. The
// client has not allowed for that, so it fails the whole MULTI or script, whose other commands
// might otherwise delete the data that this one was meant to replace. Its reply has the code ERR.
type limitError string

func (e limitError) Error() string { return string(e) }

// isOwnError reports whether err fails only its command, as WRONGTYPE does in Redis. Any other
// error fails the MULTI or the script.
func isOwnError(err error) bool {
	_, ok := errors.AsType[replyError](err)
	return ok
}

// maxQuotedBytes is the most that an error repeats of one argument, as in Redis.
const maxQuotedBytes = 128

// refuse formats an error reply. The client's input is passed as a []byte, and is shortened here.
func refuse(format string, args ...any) error {
	for i, arg := range args {
		if input, ok := arg.([]byte); ok {
			args[i] = input[:min(len(input), maxQuotedBytes)]
		}
	}
	return replyError(fmt.Sprintf(format, args...))
}

const (
	errType        replyError = "WRONGTYPE Operation against a key holding the wrong kind of value"
	errSyntax      replyError = "ERR syntax error"
	errNoInt       replyError = "ERR value is not an integer or out of range"
	errNoFloat     replyError = "ERR value is not a valid float"
	errOverflow    replyError = "ERR increment or decrement would overflow"
	errNoAuth      replyError = "NOAUTH Authentication required."
	errWrongPass   replyError = "WRONGPASS invalid username-password pair or user is disabled."
	errManyClients replyError = "ERR max number of clients reached"

	errNoSuchScript replyError = "NOSCRIPT No matching script. Please use EVAL."
	errAborted      replyError = "EXECABORT Transaction discarded because of previous errors."
	errNoSuchKey    replyError = "ERR no such key"
	errNotFinite    replyError = "ERR increment would produce NaN or Infinity"
	errSkipped      replyError = "ERR not executed: another command of the transaction failed"

	errNoKeyPermission  replyError = "NOPERM No permissions to access a key"
	errNoListPermission replyError = "NOPERM No permissions to list these keys: use SCAN or KEYS " +
		"with a pattern that begins with a prefix that you may read"
	errUndeclaredKey replyError = "ERR internal error: the command has used an undeclared key"

	errWatchKeys replyError = "CROSSSLOT in a cluster the watched keys and the keys of the " +
		"transaction must have the same {hash tag}; alternatively, " + onePartitionAdvice

	onePartitionAdvice = "select one of the databases 16 to 31, each of which is on one partition"
)

// transactionLimits are what a command, a MULTI or a script exceeds if it gets errTooLarge.
var transactionLimits = fmt.Sprintf("the limits are %d MiB of replies or values, and %d MiB of "+
	"data to search or decode", resp.MaxBytes>>20, maxWorkBytes>>20)

var errTooLarge = limitError("request or reply too large: send or request less data; " +
	transactionLimits)

// The error codes after which clients retry a command. They are sent only if nothing was executed.
const (
	codeTryAgain    = "TRYAGAIN"
	codeClusterDown = "CLUSTERDOWN"
	codeLoading     = "LOADING"
)

// codes are the error codes for failures of the store. The first match applies.
var codes = []struct {
	err  error
	code string
}{
	{client.ErrDraining, codeLoading},
	{client.ErrClosed, codeLoading},
	{context.Canceled, codeLoading}, // the front end is closing
	{budget.ErrTooLarge, "ERR"},
	{budget.ErrExhausted, codeTryAgain},
	{client.ErrDiskFull, "MISCONF"},
	{client.ErrReadOnly, "MISCONF"},
	{client.ErrSuspended, "MISCONF"},
	{client.ErrOverloaded, codeTryAgain},
	{wire.ErrLossNotAccepted, codeClusterDown},
	{client.ErrClock, codeTryAgain},
	{lsm.ErrTierAway, codeTryAgain},
	{context.DeadlineExceeded, codeTryAgain},
	{frontend.ErrStalled, codeTryAgain},
	{access.ErrStale, codeTryAgain},
}

// isStoreFailure reports whether an error is not the fault of the command.
func isStoreFailure(err error) bool {
	_, isLimit := errors.AsType[limitError](err)
	return err != nil && !isOwnError(err) && !isLimit && !errors.Is(err, client.ErrNotLinearizable)
}

// codeOf returns the error code for a failure of the store after which nothing was written.
func codeOf(err error) string {
	if errors.Is(wire.Cause(err), lsm.ErrDiskStalled) { // also matches ErrSuspended in codes
		return codeTryAgain
	}

	for _, c := range codes {
		if errors.Is(err, c.err) {
			return c.code
		}
	}

	_, isUnavailable := errors.AsType[*client.UnavailableError](err)
	_, isMoving := errors.AsType[*client.EpochError](err)
	_, hasNewLeader := errors.AsType[*wire.NotLeaderError](err)
	switch {
	case isUnavailable:
		return codeClusterDown
	case isMoving || hasNewLeader:
		return codeTryAgain
	}
	return "ERR"
}

// messageOf returns the message of an error of the store, without an error code.
func messageOf(err error) string {
	return strings.ReplaceAll(frontend.CommandErrorText(err), context.DeadlineExceeded.Error(),
		"timed out")
}

// formatError formats an error as a Redis error reply.
func formatError(err error) string {
	const unknown = "outcome unknown: "
	if frontend.IsInDoubt(err) {
		return "ERR " + unknown + strings.TrimPrefix(messageOf(err), unknown)
	}
	if e, ok := errors.AsType[replyError](err); ok {
		return string(e)
	}
	if _, ok := errors.AsType[*kv.BatchSizeError](err); ok {
		return formatError(errTooLarge)
	}
	if errors.Is(err, frontend.ErrTooLarge) {
		return "ERR " + messageOf(err) + "; " + transactionLimits
	}
	if errors.Is(err, frontend.ErrSeveralKeys) {
		return "CROSSSLOT " + messageOf(err) + "; instead of using hash tags, you can " +
			onePartitionAdvice
	}
	return codeOf(err) + " " + messageOf(err)
}

// withoutRetry rewrites an error reply for use inside the reply to EXEC. Some clients repeat the
// whole transaction if they find a retryable error there, although other commands were applied.
func withoutRetry(reply string) string {
	switch code, text, _ := strings.Cut(reply, " "); code {
	case codeTryAgain, codeClusterDown, codeLoading:
		return "ERR not executed: " + text
	}
	return reply
}
