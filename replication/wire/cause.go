package wire

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"kvd/lsm/kv"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// These are the causes of a rejection that [Cause] reports. No request returns them directly.
var (
	// ErrUnknownOption means that the node does not know a flag of the request, or a setting.
	ErrUnknownOption = errors.New("the node does not support an option of the request")
	// ErrExpiryPassed means that the expiry time of a write is not in the future.
	ErrExpiryPassed = errors.New("the expiry time has passed")
	// ErrOutdatedPlan means that the members have changed since a change was planned.
	ErrOutdatedPlan = errors.New("the plan is outdated")
	// ErrChangeLimit means that a change exceeds the maximum number of settings, feeds or caches,
	// or the feature level to which the operator has limited a member.
	ErrChangeLimit = errors.New("the change exceeds a limit")
	// ErrDataLoss means that a change would lose data, and the request does not accept that.
	ErrDataLoss = errors.New("the change would lose data")
	// ErrClaimed means that the cluster serves nobody until an operator decides on a [ring.Claim].
	ErrClaimed = errors.New("a former cluster claims this one")
)

// These phrases are part of the protocol, like those in causes.
const (
	malformedPrefix = "replication: malformed" // wire value
	unknownKind     = "unknown kind"           // wire value
	unknownFlags    = "unknown flags"          // wire value
	whichIsPast     = "which is past"          // wire value
	forALeader      = "too long for a leader"  // wire value
)

// causes lists the errors that are recognized by a phrase in their text. They cannot have a status
// of their own, because a released client takes a new status for a corrupt response. Every release
// sends these phrases and looks for them, so the rest of a message may be reworded, but its phrase
// may not.
var causes = []struct {
	class  error // the sentinel of the status; nil matches every status
	phrase string
	cause  error
}{
	{ErrBadRequest, `no change "`, errors.ErrUnsupported},             // wire value
	{ErrBadRequest, "unknown setting", ErrUnknownOption},              // wire value
	{ErrBadRequest, "has changed since the plan", ErrOutdatedPlan},    // wire value
	{ErrBadRequest, "buckets can have a change feed", ErrChangeLimit}, // wire value
	{ErrBadRequest, "buckets can be caches", ErrChangeLimit},          // wire value
	{ErrBadRequest, "a cluster has at most", ErrChangeLimit},          // wire value
	{ErrBadRequest, "--max-feature-level", ErrChangeLimit},            // wire value
	{ErrBadRequest, "accept the loss", ErrDataLoss},                   // wire value
	{ErrDraining, "in the place of another one", ErrClaimed},          // wire value
	{kv.ErrSuspended, "disk stalled", kv.ErrDiskStalled},              // wire value
	{nil, "too few voters answer", ring.ErrNoMajority},                // wire value
	{ErrOverloaded, forALeader, ErrNoLeader},
}

// Cause returns the reason for a failed request where the protocol carries it only in the text of
// the response, or nil if the text states no known reason. It recognizes the texts of all released
// versions. The result matches, with [errors.Is] or [errors.As]:
//
//   - [*MessageError], without its Kind, if the node could not decode the request
//   - [errors.ErrUnsupported] if the node does not know the kind of the request or of the change
//   - [ErrUnknownOption], [ErrExpiryPassed], [ErrOutdatedPlan], [ErrChangeLimit] or [ErrDataLoss]
//   - [ErrClaimed], [ErrNoLeader], [kv.ErrDiskStalled] or [ring.ErrNoMajority]
//   - [*version.ContextError], or [*ring.LevelError] without its fields
func Cause(err error) error {
	remote, isRemote := errors.AsType[*RemoteError](err)
	_, isChange := errors.AsType[*ring.ChangeError](err) // a client's form of StatusBadRequest
	isBadRequest := isChange || errors.Is(err, ErrBadRequest)
	if !isRemote && !isBadRequest && !errors.Is(err, kv.ErrSuspended) {
		return nil
	}

	if isRemote && isBadRequest {
		if cause := invalidInput(remote.Text); cause != nil {
			return cause
		}
	}

	text := err.Error()
	// A caller may react to ErrExpiryPassed by deleting the key. The phrase must therefore end the
	// text, so that it does not match within a key that another error quotes.
	if isBadRequest && strings.HasSuffix(text, whichIsPast) {
		return ErrExpiryPassed
	}

	for _, c := range causes {
		isRejectedChange := c.class == ErrBadRequest && isChange
		isInClass := c.class == nil || errors.Is(err, c.class) || isRejectedChange
		if isInClass && strings.Contains(text, c.phrase) {
			return c.cause
		}
	}
	return nil
}

// invalidInput decodes the errors that the beginning of their text identifies. It returns nil for
// any other text.
func invalidInput(text string) error {
	if rest, ok := strings.CutPrefix(text, malformedPrefix); ok {
		_, reason, _ := strings.Cut(rest, ": ")
		malformed := &MessageError{Reason: reason}
		switch reason {
		case unknownKind:
			return errors.Join(malformed, errors.ErrUnsupported)
		case unknownFlags:
			return errors.Join(malformed, ErrUnknownOption)
		}
		return malformed
	}

	text = strings.TrimPrefix(text, "replication: ") // wire value
	if reason, ok := strings.CutPrefix(text, "context: "); ok {
		return &version.ContextError{Reason: reason}
	}
	if strings.HasPrefix(text, "consistency ") ||
		strings.HasPrefix(text, "a standalone node has one replica") { // wire value
		return &ring.LevelError{}
	}
	return nil
}

// expiryPassedError rejects a write that would expire at t, which is not in the future.
func expiryPassedError(t time.Time) error {
	return &ExpiryError{fmt.Sprintf("a value cannot expire at %s, %s",
		t.UTC().Format(time.RFC3339), whichIsPast)}
}
