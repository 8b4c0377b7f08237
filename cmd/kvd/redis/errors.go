package redis

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"kvd/cmd/kvd/door"
	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// refusal is an error as clients are told it. They go by its first word, and some by all of it.
type refusal string

func (e refusal) Error() string { return string(e) }

func refuse(format string, args ...any) error { return refusal(fmt.Sprintf(format, args...)) }

const (
	errType        refusal = "WRONGTYPE Operation against a key holding the wrong kind of value"
	errSyntax      refusal = "ERR syntax error"
	errNoInt       refusal = "ERR value is not an integer or out of range"
	errNoFloat     refusal = "ERR value is not a valid float"
	errOverflow    refusal = "ERR increment or decrement would overflow"
	errNoAuth      refusal = "NOAUTH Authentication required."
	errWrongPass   refusal = "WRONGPASS invalid username-password pair or user is disabled."
	errDamagedHash refusal = "ERR the hash stored at this key cannot be decoded"
	errTooMuch     refusal = "ERR request or reply too large: request less data, or retry later"
	errManyClients refusal = "ERR max number of clients reached"
	errNoMemory    refusal = "TRYAGAIN too many large commands at the same time"
	errNoScripts   refusal = "ERR Lua is not supported, except for the lock scripts of common " +
		"clients; to release a lock, use DELEX key IFEQ value"
	errNoSuchScript refusal = "NOSCRIPT No matching script. Please use EVAL."
	errAborted      refusal = "EXECABORT Transaction discarded because of previous errors."
	errNoSuchKey    refusal = "ERR no such key"
	errNotFinite    refusal = "ERR increment would produce NaN or Infinity"
	errSkipped      refusal = "ERR not executed: another command of the transaction failed"
	errStalled      refusal = "TRYAGAIN not executed: an earlier command of the pipeline failed"
	errWatchCluster refusal = "ERR in a cluster WATCH supports one key, which must be the only " +
		"key of the transaction"
)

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
	{client.ErrDiskFull, "MISCONF"},
	{client.ErrReadOnly, "MISCONF"},
	{client.ErrSuspended, "MISCONF"},
	{client.ErrOverloaded, codeTryAgain},
	{client.ErrClock, codeTryAgain},
	{lsm.ErrTierAway, codeTryAgain},
	{context.DeadlineExceeded, codeTryAgain},
	{door.ErrSeveralKeys, "CROSSSLOT"},
}

// isStoreFailure reports whether an error is not the fault of the command.
func isStoreFailure(err error) bool {
	_, isRefusal := errors.AsType[refusal](err)
	return err != nil && !isRefusal && !errors.Is(err, client.ErrNotLinearizable)
}

// codeOf returns the error code for a failure of the store after which nothing was written.
func codeOf(err error) string {
	for _, c := range codes {
		if errors.Is(err, c.err) {
			return c.code
		}
	}
	_, isUnavailable := errors.AsType[*client.UnavailableError](err)
	_, isMoving := errors.AsType[*client.EpochError](err)
	_, hasNewLeader := errors.AsType[*wire.HolderError](err)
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
	return strings.ReplaceAll(door.ErrorText(err), context.DeadlineExceeded.Error(), "timed out")
}

// wordsOf formats an error as a Redis error reply.
func wordsOf(err error) string {
	const unknown = "outcome unknown: "
	if door.IsInDoubt(err) {
		return "ERR " + unknown + strings.TrimPrefix(messageOf(err), unknown)
	}
	if e, ok := errors.AsType[refusal](err); ok {
		return string(e)
	}
	if _, ok := errors.AsType[*kv.BatchSizeError](err); ok {
		return string(errTooMuch)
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
