package wire

import (
	"errors"
	"strings"

	"kvd/replication/access"
	"kvd/replication/fields"
)

// These errors refuse a request because of its caller. Nothing was executed, and repeating the
// request does not help. They are the errors of package access.
var (
	// ErrUnauthenticated means that the caller has no valid token or certificate of a user.
	ErrUnauthenticated = access.ErrUnauthenticated
	// ErrDenied means that the caller's user lacks a permission.
	ErrDenied = access.ErrDenied
)

// ErrLossNotAccepted refuses a request for a partition that may have lost acknowledged writes.
// Nothing was executed, and repeating the request does not help until an operator has acted.
var ErrLossNotAccepted = errors.New("a majority of the partition's replicas lost their disks; " +
	"to continue with the data that remains, run kvd node accept-loss, or kvd node recover if " +
	"most voters are lost too")

// refusals lists the prefixes that distinguish these errors in the text of a StatusFailed. They
// have no status of their own, because released clients take an unknown status for a corrupt
// response, and would report a refused write as having an unknown outcome.
var refusals = []struct {
	prefix   string
	sentinel error
}{
	{"unauthenticated: ", ErrUnauthenticated}, // wire value
	{"forbidden: ", ErrDenied},                // wire value
	{"data loss: ", ErrLossNotAccepted},       // wire value
}

// appendRefusal appends the response for one of these errors. It returns false for any other.
func appendRefusal(dst []byte, err error) ([]byte, bool) {
	if errors.Is(err, access.ErrStale) { // clients retry this status on another node
		return AppendText(dst, StatusDraining, err), true
	}
	for _, r := range refusals {
		if errors.Is(err, r.sentinel) {
			dst = append(dst, byte(StatusFailed))
			return fields.AppendField(dst, []byte(r.prefix+err.Error())), true
		}
	}
	return dst, false
}

// failedError returns the error for the text of a StatusFailed.
func failedError(text string) error {
	for _, r := range refusals {
		if reason, ok := strings.CutPrefix(text, r.prefix); ok {
			return &RemoteError{Text: reason, Sentinel: r.sentinel}
		}
	}
	return &RemoteError{Text: text}
}
